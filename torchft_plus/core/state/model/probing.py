"""Finds out by experiment which registered state follows the numbers of an object, such as a scheduler's."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

from torchft_plus.core.state.model.sources import StateSource


def is_saved_directly(sources: Iterable[StateSource], owner: object) -> bool:
    """Return whether the ``state_dict`` and ``load_state_dict`` of ``owner`` are themselves registered."""
    methods = (getattr(owner, "state_dict", None), getattr(owner, "load_state_dict", None))
    return any(source.callables == methods for source in sources)


def following(sources: Iterable[StateSource], tables: Sequence[dict[str, Any]]) -> list[StateSource]:
    """Return the sources that save other values while the numbers in ``tables`` are briefly changed.

    This does not show that they save all of those numbers, so it is no reason to leave out what can be registered.
    """
    saved = {source: _saved(source) for source in sources if source.callables}
    steady = [source for source in saved if _saved(source) == saved[source]]
    numbers = [
        (table, name, value)
        for table in tables
        for name, value in table.items()
        if type(value) in (int, float)
    ]
    try:
        for table, name, value in numbers:
            table[name] = value + 1 if isinstance(value, int) else float(not value)
        return [source for source in steady if _saved(source) != saved[source]]
    finally:
        for table, name, value in numbers:
            table[name] = value


def _saved(source: StateSource) -> str:
    try:
        captured = source.capture()
    except Exception as error:  # noqa: BLE001 - The script's function may reject the changed numbers.
        return repr(error)
    return repr((captured.values, captured.tree))
