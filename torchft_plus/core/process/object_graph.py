"""A search through objects that refer to each other. Each caller says which references to follow."""

from __future__ import annotations

import math
import sys
from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any

if sys.version_info >= (3, 15):
    from builtins import frozendict as FrozenDict
else:

    class FrozenDict(dict[Any, Any]):
        """Stands for the builtin ``frozendict``, which is no subclass of ``dict``, in tests of a type. It has no instances."""


def walk[T](
    roots: Iterable[T],
    children: Callable[[T], Iterable[T]],
    *,
    levels: float = math.inf,
    key: Callable[[T], Hashable] = id,
) -> Iterator[T]:
    """Yield the roots and everything that they lead to, nearest first and once each.

    Args:
        roots: the first level.
        children: returns what an object refers to. It is called only when the caller asks for the next object.
        levels: the number of levels to yield.
        key: identifies an object. The default runs none of the object's code.
    """
    seen: dict[Hashable, T] = {}  # It keeps the objects alive, so that no other gets the id of one.
    level = list(roots)
    while level:
        levels -= 1
        below: list[T] = []
        for value in level:
            if (identity := key(value)) not in seen:
                seen[identity] = value
                yield value
                if levels > 0:
                    below += children(value)
        level = below


def instance_dict(value: object) -> dict[str, Any]:
    """Return the ``__dict__`` of ``value``, or an empty one. Unlike ``getattr``, this wakes no proxy or lazy module."""
    try:
        return object.__getattribute__(value, "__dict__")
    except (AttributeError, TypeError):
        return {}


def autograd_inputs(node: Any) -> list[Any]:
    """Return the children of a node in an autograd graph."""
    return [child for child, _ in node.next_functions if child is not None]
