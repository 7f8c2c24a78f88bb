"""What a process knows about a stream, whichever virtual rank it reads, and one loader of that stream."""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from enum import Enum, auto
from typing import Any

from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all, seed_of
from torchft_plus.core.data.sources.closing import keeps_workers, one_pass, stop_workers
from torchft_plus.core.data.sources.held import held, may_reuse_memory
from torchft_plus.scripting.loaders.copies.rank_loaders import RankLoader, RankLoaders
from torchft_plus.scripting.loaders.positions.committed import FollowedManager
from torchft_plus.scripting.loaders.randomness.stream_generators import (
    Borrowed,
    Draws,
    States,
    WithGenerators,
    get_states,
)
from torchft_plus.scripting.loaders.sources.dealt import Dealt
from torchft_plus.scripting.loaders.sources.epoch_source import epoch_takers
from torchft_plus.scripting.loaders.streams.dataset_state import StreamLoader, has_state, with_state


class Threads(Enum):
    """Which threads can read a stream. Only the training thread may use the global generators."""

    UNKNOWN = auto()
    """Nothing has been read yet."""
    ANY = auto()
    TRAINING = auto()
    """It draws from the global generators, or has given other batches on another thread."""


class History(Enum):
    """Whether a stream keeps state between epochs, so that ``set_epoch`` alone does not restore its order."""

    UNTRIED = auto()
    NEEDED = auto()
    USELESS = auto()
    """Its batches have differed even after the earlier epochs were read."""


class Stream:
    """What the virtual ranks of a stream have in common.

    Args:
        manager: has the reader states of the other groups.
        loaders: the loaders.
        seed: returns the seed from which those of the batches are derived, or None if the stream is not seeded.
        first_epoch: returns the epoch in which the run has entered the data.
        taken: returns how many batches the run has taken from the loader in an earlier epoch.
        begins_early: returns whether the first epoch's pass begins before all of the script's changes.
    """

    def __init__(
        self,
        manager: FollowedManager,
        loaders: RankLoaders,
        seed: Callable[[], int | None],
        first_epoch: Callable[[], int],
        taken: Callable[[int], int],
        begins_early: Callable[[], bool],
    ) -> None:
        self.manager = manager
        self.loaders = loaders
        self.seed = seed
        self.first_epoch = first_epoch
        self.taken = taken
        self.begins_early = begins_early
        own = loaders.own
        self.has_state = has_state(with_state(own.base_dataloader if isinstance(own, Dealt) else own))
        self.threads = Threads.UNKNOWN
        self.draws = Draws()
        self.borrowed = Borrowed({}, {})
        self.history = History.UNTRIED
        self.trained_since: int | None = None
        """The position of the first batch that this process has read for a step."""
        self.at_set_up = get_states()
        self.left: States = {}
        """The generators after the last read of this process's own stream."""
        self._of_script: dict[int, tuple[States, States]] = {}

    @property
    def is_told_epoch(self) -> bool:
        """Whether the order is expected to follow from the epoch alone, and not from how far the stream was read before."""
        loaders = self.loaders
        of_hugging_face = getattr(sys.modules.get("datasets"), "IterableDataset", ())
        is_known = isinstance(getattr(loaders.own, "dataset", None), of_hugging_face)
        return is_known or bool(loaders.takers(loaders.own)) or loaders.changes.tells_epoch()

    @property
    def needs_history(self) -> bool:
        """Whether a new loader must read the earlier epochs."""
        return self.history is History.NEEDED or not self.is_told_epoch

    @property
    def script_may_tell_epoch(self) -> bool:
        """Whether a part has a ``set_epoch`` that the loop does not call."""
        return len(epoch_takers(self.loaders.own)) > len(self.loaders.takers(self.loaders.own))

    def borrow(self, own: States, first: States) -> None:
        """Read with the generators ``first`` of rank 0, where those differ from ``own``."""
        self.borrowed = Borrowed(own, first)
        self.at_set_up |= {name: state for name, state in first.items() if state != own[name]}

    def epoch_begins(self, epoch: int) -> None:
        """Note the script's generators, unless a rank has begun ``epoch`` already. The first and the last note are kept."""
        if epoch not in self._of_script:
            first = dict(itertools.islice(self._of_script.items(), 1))
            self._of_script = first | {epoch: (self.left, get_states())}

    def of_script(self, epoch: int) -> tuple[States, States] | None:
        """Return the generators before and after the script's code between two epochs, if this process has seen that."""
        return self._of_script.get(epoch)

    def initial_generators(self) -> States:
        """Return the script's generators before this process has read anything."""
        return next(iter(self._of_script.values()))[1]

    def first_batch(self, virtual_rank: int) -> list[Any]:
        """Return the first batch of a copy, which is the same in all groups, or nothing if the stream is empty."""
        with self.loaders.using(virtual_rank), generators_kept():
            return self.loaders.with_unread_copy(virtual_rank, self._first_of)

    def _first_of(self, source: RankLoader) -> list[Any]:
        seed_all(seed_of("first batch"))
        for taker in self.loaders.unshared(epoch_takers(source.given)):
            taker.set_epoch(0)
        with closing(OpenedLoader(source, 0)) as loader, one_pass(loader.iterated) as batches:
            return self.read_one(loader.items(batches))

    def read_one(self, items: Iterator[Any]) -> list[Any]:
        """Read a batch on the training thread, unless the stream has ended."""
        with self.draws.reading():
            one = list(itertools.islice(items, 1))
        if self.draws.in_reads:
            self.threads = Threads.TRAINING
        elif self.threads is Threads.UNKNOWN:
            self.threads = Threads.ANY
        return one


class OpenedLoader:
    """One loader of a virtual rank. Each new one begins with ``first_epoch``."""

    def __init__(self, source: RankLoader, first_epoch: int) -> None:
        self.source = source
        given = source.given
        self.iterated = with_state(given.base_dataloader if isinstance(given, Dealt) else given)
        self.saver: WithGenerators | None = None
        self.epoch = first_epoch - 1
        """The last epoch that the loader has begun."""
        inner = getattr(given, "base_dataloader", given)  # Accelerate's wrappers have that name, and ours.
        self.may_have_workers = getattr(inner, "num_workers", None) != 0
        self._copies = may_reuse_memory(inner)
        self._unused = None if keeps_workers(inner) else inner
        """The torch loader, unless the script has already started its workers."""

    def items(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Return the batches or rounds of a pass, each in memory of its own."""
        # A stream's iterator need not be iterable, and may start over if it is.
        batches = (batch for batch in _Pass(batches))
        batches = map(held, batches) if self._copies else batches
        return self.source.given.rounds(batches) if isinstance(self.source.given, Dealt) else batches

    def close(self) -> None:
        if isinstance(self.iterated, StreamLoader):
            self.iterated.close()
        stop_workers(self._unused)


class _Pass:
    def __init__(self, batches: Iterator[Any]) -> None:
        self._batches = batches

    def __iter__(self) -> Iterator[Any]:
        return self._batches
