"""Keeps the lists in messages short, however large the quorum or the model is. Pure."""

from __future__ import annotations

from collections.abc import Callable, Sequence


def first_few(items: Sequence[object], most: int, spell: Callable[[object], str] = str) -> str:
    """Return the first ``most`` items, and the number of the others: "a, b and 3 more"."""
    more = f" and {len(items) - most} more" if len(items) > most else ""
    return ", ".join(map(spell, items[:most])) + more
