"""The batches that a replica group trains on, in order, each committed once.

The data is split among *virtual groups*. With an elastic batch, a group reads the one that matches its index, regardless
of which other groups are present. The *position* of a virtual group is its number of committed batches. Every group tracks
all positions, so a restarted group resumes at its previous incarnation's last commit.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

Batch = object
"""One item of torchtitan's dataloader. Only the adapter looks inside."""
Place = tuple[int, int]
"""A virtual group, and a position in its data."""
_LAG = " (lag)"


@dataclass(frozen=True, slots=True)
class VirtualGroup:
    """The virtual ranks whose data a group reads."""

    index: int
    size: int

    def shift(self, dp_rank: int, dp_world_size: int) -> tuple[int, int]:
        """Convert a data-parallel rank and size within this group to a rank and size across all groups."""
        return self.index * dp_world_size + dp_rank, self.size * dp_world_size


@dataclass(frozen=True, slots=True)
class GroupPlace:
    """A rank's place in its group."""

    rank: int
    world_size: int
    pipeline_degree: int

    def in_stock_job(self, virtual_group: VirtualGroup) -> tuple[int, int]:
        """Return the rank and the world size of the stock job's process that reads ``virtual_group`` in this place.

        torchtitan numbers its ranks by pipeline stage first, and by data-parallel rank within a stage.
        """
        stage_ranks = self.world_size // self.pipeline_degree
        stage, within_stage = divmod(self.rank, stage_ranks)
        rank = (stage * virtual_group.size + virtual_group.index) * stage_ranks + within_stage
        return rank, virtual_group.size * self.world_size


class CommittedBatches:
    """The batches of one virtual rank. Batches of a step that was not committed are yielded again.

    Args:
        load: Returns the virtual group's batches from a given position on.
        prepare: torchtitan's generator around a reader, which records loading times.
    """

    def __init__(
        self,
        load: Callable[[int], Iterator[Batch]],
        prepare: Callable[[Iterable[Batch]], Iterator[Batch]],
    ) -> None:
        self._load = load
        self._prepare = prepare
        self._batches: Iterator[Batch] | None = None
        """Yields the batches that follow ``_held``. None before the first ``seek``."""
        self._held: list[Batch] = []
        """The batches that were read but are not committed. The first one is at the position ``committed``."""
        self._failure: Exception | None = None
        """What reading has raised in place of the batch after ``_held``."""
        self._sample: Batch | None = None
        """The batch that was read last. It survives commits and seeks, and serves as the placeholder."""
        self._given = 0
        """How many batches the running attempt has taken. ``step`` and ``commit`` reset it, but ``seek`` does not."""
        self.committed = 0
        """The number of committed batches of this virtual group. The next step starts there."""

    @property
    def position(self) -> int:
        """The position if the current step is committed."""
        return self.committed + self._given

    @property
    def given(self) -> list[Batch]:
        """The batches that the current step has taken so far."""
        return self._held[: self._given]

    def is_at(self, position: int) -> bool:
        """Return True if the next step starts at ``position``."""
        return self._batches is not None and position == self.committed

    def seek(self, position: int) -> None:
        """Start the next step at ``position``, dropping any batches buffered for another position."""
        if self.is_at(position):
            return
        self._held.clear()
        self._failure = None
        self._batches = self._prepare(self._load(position))
        self.committed = position

    def forget(self) -> None:
        """Make the next ``seek`` start over, whatever its position."""
        self._batches = None

    def prefetch(self, count: int) -> list[Batch]:
        """Return the first ``count`` batches of the next step. ``step`` will yield them too."""
        self._fill(count)
        return self._held[:count]

    def read_ahead(self, count: int) -> list[Batch]:
        """Return the ``count`` batches that follow the current step's, or fewer if reading fails.

        The error, such as the end of the data, is raised when a step needs that batch.
        """
        with suppress(Exception):
            self._fill(self._given + count)
        return self._held[self._given : self._given + count]

    def _fill(self, count: int) -> None:
        """Read until ``count`` uncommitted batches are held."""
        assert self._batches is not None, "seek must be called first"
        while len(self._held) < count:
            if self._failure is not None:
                raise self._failure
            try:
                self._sample = next(self._batches)
            except Exception as error:
                self._failure = error
                raise
            self._held.append(self._sample)

    def placeholders(self) -> Iterator[Batch]:
        """Return placeholder batches for a step that computes nothing. The reader may be seeking meanwhile."""
        assert self._sample is not None, "a batch is read before the first step"
        return itertools.repeat(self._sample)

    def step(self) -> Iterator[Batch]:
        """Return the batches for one attempt at a step, starting with the first uncommitted one.

        Raises (in the iterator):
            torchtitan's DataloaderExhaustedError: the loader has no more batches.
        """
        self._given = 0
        return self._give()

    def _give(self) -> Iterator[Batch]:
        while True:
            self._fill(self._given + 1)
            self._given += 1
            yield self._held[self._given - 1]

    def commit(self) -> None:
        """Mark the batches of the current step as committed."""
        self.committed += self._given
        del self._held[: self._given]
        self._given = 0

    def commit_up_to(self, position: int) -> None:
        """Commit the batches of the current step if they end at ``position``. Those that were read ahead are kept."""
        if position == self.position:
            self.commit()


def lag_of(name: str, reader_states: Mapping[str, Sequence[Any]]) -> int:
    """Return by how many batches this rank's loader is behind the position of the virtual group ``name``.

    A virtual rank has a lag if a resumed run has put it into one virtual group with others that had read more. The lag
    stays the same during a launch. It is stored among the rank's reader states, so joiners and checkpoints get it.
    """
    if name + _LAG not in reader_states:
        return 0
    text = reader_states[name + _LAG][1]  # A reader state is a position and a text.
    return int(text)


def lag_entry(name: str, lag: int) -> dict[str, list[Any]]:
    """Return the reader state from which ``lag_of`` reads ``lag``."""
    return {name + _LAG: [0, str(lag)]}
