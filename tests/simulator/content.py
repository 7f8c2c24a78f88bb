"""Model state as a hash of each step's contributions: their batches, and the state they were computed from."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass

TORN = "torn"
"""The content of tensors that a fetch has partly overwritten."""
WRONG = "wrong "
"""Prefix of the content after an incorrect replay."""
FORGETFUL = "lost state"
"""The flaw of a gradient from a restarted process that lacks state which the script has not registered."""


@dataclass(frozen=True, slots=True, order=True)
class Gradient:
    """The gradient of one replica group."""

    batches: tuple[tuple[str, int], ...]
    """The data stream name and position of each batch in the gradient."""
    computed_at: str
    """Content hash of the state that the gradient was computed from."""
    fragment: int = 0
    """Index of the model fragment (DiLoCo)."""
    flaw: str = ""
    """Why the gradient must not be committed: "stale", "not finite", "spike", "changed code", "halted" or FORGETFUL.

    It is empty if the gradient is valid.
    """

    @property
    def positions(self) -> dict[str, int]:
        """The data positions after this gradient is committed."""
        return {name: batch + 1 for name, batch in self.batches}


@dataclass(frozen=True, slots=True)
class State:
    """A state as a joiner would fetch it."""

    content: str
    positions: tuple[tuple[str, int], ...] = ()
    """Data positions, by name."""
    flips: frozenset[int] = frozenset()
    """The bits that have flipped in memory."""


def initial_content(name: str) -> str:
    """Return the content hash before the first step."""
    return _hash("initial", name)


def next_content(content: str, gradients: Iterable[Gradient]) -> str:
    """Return the content hash after a step with these gradients."""
    parts = [f"{g.batches}:{g.computed_at}:{g.fragment}" for g in sorted(gradients)]
    return _hash(content, *parts)


def number_of(gradient: Gradient) -> int:
    """Map a gradient to an integer small enough that the sum of a few is exact in float64."""
    return int(next_content("", [gradient]), 16) | 1


def _hash(*parts: str) -> str:
    return hashlib.blake2b("|".join(parts).encode(), digest_size=6).hexdigest()
