"""Which checkpoints of a folder the run continues, and which it no longer needs. Pure.

The *current* checkpoints form one line, in which each continues the one before it. Going back to one of them *discards*
the later ones. Only discarded checkpoints are recorded, each with the one that it continues. So a folder without a record,
as the stock job leaves it, is one history, and an ordinary save changes no record.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True, order=True)
class Checkpoint:
    """One complete save."""

    step: int
    stamp: str
    """Tells it from other saves of the same step."""


@dataclass(frozen=True, slots=True)
class History:
    """A folder's record."""

    discarded: Mapping[Checkpoint, Checkpoint | None] = field(
        default_factory=dict[Checkpoint, Checkpoint | None]
    )
    """Maps each discarded checkpoint to the one that it continues, if that is known. Both may have been removed since."""

    @property
    def steps(self) -> set[int]:
        """The steps at which a checkpoint may be a discarded one. The stamps of all others do not matter."""
        return {checkpoint.step for checkpoint in self.discarded}

    def current(self, found: Iterable[Checkpoint]) -> list[Checkpoint]:
        """Return those of ``found`` that are not discarded, oldest first."""
        return sorted(checkpoint for checkpoint in found if checkpoint not in self.discarded)

    def continued_from(self, base: Checkpoint, found: Iterable[Checkpoint]) -> History:
        """Return the record of a folder with the checkpoints ``found``, once a run has trained on from ``base``.

        If ``base`` is discarded, it becomes current again, and so do the checkpoints that led to it.
        """
        discarded = dict(self.discarded)
        fork: Checkpoint | None = base
        while fork is not None and fork in discarded:
            fork = discarded.pop(fork)
        previous = fork
        # A checkpoint at which another history has forked must be discarded too, even if it has been pruned.
        forks = filter(None, self.discarded.values())
        for checkpoint in self.current({*found, *forks}):
            if fork is None or checkpoint > fork:
                discarded[checkpoint] = previous
                previous = checkpoint
        return History(discarded)

    def with_new(self, checkpoint: Checkpoint) -> History:
        """Return the record after a save whose stamp may equal that of a discarded checkpoint."""
        return History({old: parent for old, parent in self.discarded.items() if old != checkpoint})


def outdated[T: (int, tuple[int, int])](
    found: Iterable[T], usable: Iterable[T], newest: T, keep: int
) -> list[T]:
    """Return those of ``found`` that are older than the last ``keep`` usable checkpoints up to ``newest``.

    Only one that is known to be complete and current may count as ``usable``. A later one is another writer's.
    """
    kept = sorted({position for position in usable if position <= newest})[-keep:]
    return [position for position in found if kept and position < kept[0]]
