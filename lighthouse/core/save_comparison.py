"""Decides from the groups' digests whether a state may be saved (rule E10). Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable
from enum import StrEnum
from typing import NamedTuple


class SaveDigests(NamedTuple):
    """Digests of a group's state at a save."""

    layout: int
    """Of its tensors' names, shapes and devices. States with different layouts are not compared."""
    steady: int
    """Of the parts that only an update changes."""
    whole: int
    """Also of those that a forward pass may change, which need not be equal at every point of a script. 0 if unknown."""


class Agreement(StrEnum):
    """How a group's state compares with those of the others."""

    ALONE = "alone"
    """No other group has a digest to compare with."""
    EQUAL = "equal"
    EQUAL_IF_STEADY = "equal if steady"
    """Another group has the same steady parts, and no majority is against the rest."""
    OUTVOTED = "outvoted"
    """A majority has another state."""
    DISPUTED = "disputed"
    """All others differ, and there is no majority."""

    @property
    def is_final(self) -> bool:
        """Whether further digests are not worth waiting for."""
        return self in (Agreement.EQUAL, Agreement.OUTVOTED)


def agreement_of(own: SaveDigests, reported: Iterable[SaveDigests]) -> Agreement:
    """Compare a group's digests with those that the other groups have reported."""
    others = [digests for digests in reported if digests.layout == own.layout]
    if not others:
        return Agreement.ALONE
    steady = [digests.steady for digests in others]
    whole = [digests.whole for digests in others if digests.whole and own.whole]
    if _is_outvoted(own.steady, steady) or _is_outvoted(own.whole, whole):
        return Agreement.OUTVOTED
    if own.steady not in steady:
        return Agreement.DISPUTED
    return Agreement.EQUAL if own.whole in whole or not own.whole else Agreement.EQUAL_IF_STEADY


def _is_outvoted(own: int, others: list[int]) -> bool:
    return any(value != own and 2 * count > len(others) + 1 for value, count in Counter(others).items())
