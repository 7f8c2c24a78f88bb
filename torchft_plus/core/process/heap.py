"""Searches the interpreter's heap without touching the objects that a rank shares with its zygote.

Inspecting an object changes its reference count, which copies its memory page. For everything that torch imports, that would
add most of a second to each restart. Nothing here imports torch.
"""

from __future__ import annotations

import gc
from typing import cast

from torchft_plus.core.process.object_graph import walk

_frozen_classes: set[int] = set()
"""The ids of the classes, including base classes, that had instances when ``freeze`` ran."""
_markers: list[list[object]] = []
"""A list of ``_MARK``, created just after ``freeze``. As long as the collector sees it, nothing else has called ``gc.freeze``."""
_MARK = object()


def freeze() -> None:
    """Call ``gc.freeze`` before a fork, because a collection in the child would write to every object."""
    gc.unfreeze()  # Objects that an import has frozen must be counted below.
    gc.collect()
    _frozen_classes.update(id(base) for kind in set(map(type, gc.get_objects())) for base in kind.__mro__)
    gc.freeze()
    _markers[:] = [[_MARK]]


def instances_of[T](kind: type[T]) -> list[T]:
    """Return all instances of the Python class ``kind`` in no particular order, including those that ``gc.freeze`` hides."""
    classes: list[type] = list(walk([kind], type.__subclasses__))
    # An instance refers to its class. ``gc.get_objects`` would also return tuples that other threads are still building,
    # and the extra reference makes those threads fail with a SystemError.
    objects = gc.get_referrers(_MARK, *classes)
    is_complete = id(kind) not in _frozen_classes and not set(map(id, _markers)).isdisjoint(map(id, objects))
    if not is_complete and gc.get_freeze_count():
        gc.unfreeze()
        objects = gc.get_referrers(*classes)
        gc.freeze()
    # By type, and not by isinstance: proxies and lazy objects compute their __class__.
    return [cast("T", instance) for instance in objects if issubclass(type(instance), kind)]
