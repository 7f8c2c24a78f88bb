"""Finds out whether a registered function saves or loads an object, so that nothing is registered twice."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from types import CellType
from typing import cast


def refers_to(call: Callable[..., object], owner: object) -> bool:
    """Return whether ``call`` is a method of ``owner`` or of an object that holds it, or a function that refers to it."""
    holder = getattr(call, "__self__", None)
    if holder is not None:
        return _has(holder, owner)
    code = getattr(call, "__code__", None)
    cells = [cell.cell_contents for cell in getattr(call, "__closure__", None) or () if _is_filled(cell)]
    named = getattr(call, "__globals__", {})
    names = code.co_names if code is not None else ()
    return any(_has(value, owner) for value in (*cells, *(named[name] for name in names if name in named)))


def _is_filled(cell: CellType) -> bool:
    try:
        cell.cell_contents  # noqa: B018
    except ValueError:
        return False
    return True


def _has(holder: object, owner: object) -> bool:
    parts: list[object] = list(getattr(holder, "__dict__", {}).values())
    for part in [holder, *parts]:
        if isinstance(part, dict):
            parts += cast("dict[object, object]", part).values()
        elif isinstance(part, list | tuple):
            parts += cast("Sequence[object]", part)
        else:
            inner = getattr(part, "__dict__", {}).get("schedulers", ())
            parts += cast("Sequence[object]", inner) if isinstance(inner, list | tuple) else ()
    return any(part is owner for part in [holder, *parts])
