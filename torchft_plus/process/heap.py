"""Looks for objects in the whole interpreter, without touching those that a rank shares with its zygote.

To look at an object changes its reference count, and so copies its page. For all that torch has imported, that takes most of a
second of each restart. Nothing here imports torch.
"""

from __future__ import annotations

import gc
from typing import TypeVar, cast

T = TypeVar("T")

_frozen_classes: set[int] = set()
"""The ids of all classes, and of their bases, of which ``freeze`` has put an object aside."""
_witnesses: list[list[object]] = []
"""An object that was made just after ``freeze``. While the collector still sees it, nobody has put more aside."""


def freeze() -> None:
    """``gc.freeze``, for a process that is about to fork: a collection in a child would write to every object."""
    gc.unfreeze()  # What an import has frozen must be seen below.
    gc.collect()
    _frozen_classes.update(id(base) for one in set(map(type, gc.get_objects())) for base in one.__mro__)
    gc.freeze()
    _witnesses[:] = [[]]


def instances_of(kind: type[T]) -> list[T]:
    """All objects of the interpreter that are of this class, in no order, also those that ``gc.freeze`` has put aside."""
    objects = gc.get_objects()
    is_complete = id(kind) not in _frozen_classes and not set(map(id, _witnesses)).isdisjoint(
        map(id, objects)
    )
    if not is_complete and gc.get_freeze_count():
        del objects
        gc.unfreeze()
        objects = gc.get_objects()
        gc.freeze()
    # By type, and not by isinstance: proxies and lazy objects compute their __class__.
    return [cast("T", one) for one in objects if issubclass(type(one), kind)]
