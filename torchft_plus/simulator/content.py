"""What a step adds to the state, as hashes: who contributed, computed at which content, from which batch."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from dataclasses import dataclass

TORN = "torn"
"""The content of tensors into which a fetch writes."""
WRONG = "wrong "
"""What the content begins with after a replay that went wrong."""


@dataclass(frozen=True, slots=True, order=True)
class Gradient:
    """The gradient of one replica group."""

    batches: tuple[tuple[str, int], ...]
    """Name of the data and position, of each batch in it."""
    computed_at: str
    """Content of the state that it was computed at."""
    fragment: int = 0
    """Which part of the model it is of (DiLoCo)."""
    flaw: str = ""
    """Why it must not be committed: it is "stale" or "not finite"."""

    @property
    def positions(self) -> dict[str, int]:
        """Where the data stands if it is committed."""
        return {name: batch + 1 for name, batch in self.batches}


@dataclass(frozen=True, slots=True)
class State:
    """A state as a joiner would fetch it."""

    content: str
    positions: tuple[tuple[str, int], ...] = ()
    """Data positions, by name."""
    flips: frozenset[int] = frozenset()
    """Bits of it that have flipped in memory."""


def initial_content(name: str) -> str:
    """Content before the first step."""
    return _hash("initial", name)


def next_content(content: str, gradients: Iterable[Gradient]) -> str:
    """Content after a step with these contributions."""
    parts = [f"{g.batches}:{g.computed_at}:{g.fragment}" for g in sorted(gradients)]
    return _hash(content, *parts)


def number_of(gradient: Gradient) -> int:
    """A number for each gradient; sums of a few are exact in float64."""
    return int(next_content("", [gradient]), 16) | 1


def _hash(*parts: str) -> str:
    return hashlib.blake2b("|".join(parts).encode(), digest_size=6).hexdigest()
