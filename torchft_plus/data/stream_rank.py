"""Reads the stream of one virtual rank from any batch on.

A returning group opens its stream on another thread. The others wait for it if no other thread can, or if it gets another
virtual rank than the one of its index.
"""

from __future__ import annotations

import itertools
import logging
import threading
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from enum import Enum, auto
from typing import Any

from torchft_plus.data.checked_reader import CheckedReader
from torchft_plus.data.closing import keeps_workers, one_pass, stop_workers
from torchft_plus.data.committed import FollowedManager
from torchft_plus.data.dataset_state import StreamLoader, has_state, with_state
from torchft_plus.data.dealt import Dealt
from torchft_plus.data.epoch_source import epoch_takers, set_epoch
from torchft_plus.data.private_generators import PrivateGenerators
from torchft_plus.data.sampling import exhaust
from torchft_plus.data.seeding import (
    generator_states,
    generators_kept,
    host_states,
    restore_generators,
    seed_all,
    seed_of,
)
from torchft_plus.manager.training.readers import ReaderState

logger = logging.getLogger(__name__)

EPOCH = 1 << 32
"""A position is ``epoch * EPOCH + batch``."""
_CHECK_EVERY = 8


class Threads(Enum):
    """Which threads can read a stream. Only the training thread may seed the global generators."""

    UNKNOWN = auto()
    """Nothing has been read yet."""
    ANY = auto()
    TRAINING = auto()
    """It draws from the global generators, or has given other batches on another thread."""


class Stream:
    """What the virtual ranks of a stream have in common.

    Args:
        manager: has the reader states of the other groups.
        first: the loader of virtual rank 0, which is never read.
        seed: returns the seed from which all others are derived.
        first_epoch: returns the epoch in which the run has entered the data.
        taken: returns how many batches the run has taken from the loader in an earlier epoch.
    """

    def __init__(
        self,
        manager: FollowedManager,
        first: Any,
        seed: Callable[[], int],
        first_epoch: Callable[[], int],
        taken: Callable[[int], int],
    ) -> None:
        self.manager, self.seed, self.first_epoch, self.taken = manager, seed, first_epoch, taken
        self.needs_history = not epoch_takers(first)
        """Nothing tells the stream its epoch, so its order may depend on how often and how far it was read."""
        self.lasts_one_epoch = getattr(first, "lasts_one_epoch", False) or not self.needs_history
        self.has_state = has_state(with_state(first.base_dataloader if isinstance(first, Dealt) else first))
        self.threads = Threads.UNKNOWN
        self._collator: PrivateGenerators | None = PrivateGenerators(
            collate_fn=getattr(getattr(first, "base_dataloader", first), "collate_fn", None)
        )
        """The generators of the collator of ``first``. If they advance, the loaders share them."""

    @contextmanager
    def watching_collator(self) -> Generator[None]:
        """A stream's batch cannot be loaded twice, so a collator's generator is reported instead of seeded."""
        if (collator := self._collator) is not None:
            collator.begin(None)
        yield
        if collator is not None and (used := collator.end(restore=False)):
            self._collator = None
            text = (
                f"the batches of all virtual ranks draw from one random generator, {used[0]}, so they depend on which group "
                "reads them. Draw from the global generators instead, for example by removing the collator's seed"
            )
            logger.warning("%s", text)
            self.manager.events.emit(
                "warning",
                text=text,
                reservation="a collator's own random generator may have changed the result",
            )


class _Loader:
    """One loader of a virtual rank. Each new one begins with ``first_epoch``."""

    def __init__(self, given: Any, first_epoch: int) -> None:
        self.given = given
        self.iterated = with_state(given.base_dataloader if isinstance(given, Dealt) else given)
        self.epoch = first_epoch - 1
        """The last epoch that the loader has begun."""
        inner = getattr(given, "base_dataloader", given)  # Accelerate's wrappers have that name, and ours.
        self._unused = None if keeps_workers(inner) else inner
        """The torch loader, unless the script has already started its workers."""

    def close(self) -> None:
        if isinstance(self.iterated, StreamLoader):
            self.iterated.close()
        stop_workers(self._unused)


class StreamRank:
    """The stream of one virtual rank. It stays where it was read to, until it is closed.

    Args:
        stream: what the ranks have in common.
        build: returns a new loader for this rank.
        name: the name under which the groups share its states.
    """

    def __init__(self, stream: Stream, build: Callable[[], Any], name: str) -> None:
        self._stream, self._build, self._name = stream, build, name
        self._loader: _Loader | None = None
        self._checked: CheckedReader | None = None
        """Covers the epoch of ``_loader``. It is set if and only if that is."""
        self._first: list[Any] = []
        """The first round of a ``Dealt`` loader in that epoch, if it was read."""
        self._helper: int | None = None
        """The thread that reads in place of the training thread, while it does."""

    def batches(self, epoch: int, start: int) -> Iterator[Any]:
        """Yield the batches of ``epoch`` from number ``start`` on."""
        self.seek(epoch, start)
        checked = self._checked
        assert checked is not None
        while True:
            with generators_kept(), self._stream.watching_collator():
                read = next(checked, None)
            if read is None:
                return
            yield read[0]

    def seek(self, epoch: int, start: int) -> None:
        """Read up to batch number ``start`` of ``epoch``."""
        with generators_kept():
            self._reader(epoch, start).seek(start)

    def behind(self, epoch: int, start: int) -> int | None:
        """Return how many batches are left to read before ``start``, or None if the reader must be opened for that."""
        if self._loader is None or self._checked is None or self._loader.epoch != epoch:
            return None
        return start - self._checked.position if self._checked.position <= start else None

    def plan_seek(self, epoch: int, start: int) -> Callable[[], None] | None:
        """Return a function that does the work of ``seek`` on another thread, or None if no other thread can."""
        stream = self._stream
        if stream.threads is not Threads.ANY or (stream.needs_history and epoch > stream.first_epoch()):
            return None
        with generators_kept():
            read = self._reader(epoch, start).plan_seek(start)

        def seek() -> None:
            self._helper = threading.get_ident()
            try:
                if not read():
                    stream.threads = Threads.TRAINING
                    self.close()
            finally:
                self._helper = None

        return seek

    def first_round(self) -> Any:
        """Return the first round of a ``Dealt`` loader in the open epoch. A loader that was restored has skipped it."""
        assert self._loader is not None
        if not self._first:
            epoch = self._loader.epoch
            with generators_kept():
                loader = self._advanced(None, epoch)
                with self._iterate(loader, epoch, 0) as rounds:
                    self._first = [next(rounds)]
                loader.close()
        return self._first[0]

    def states(self, epoch: int, done: int) -> Mapping[str, ReaderState]:
        """Return the states that the other groups lack, once the run has committed ``done`` batches of ``epoch``."""
        if self._loader is None or self._checked is None or self._loader.epoch != epoch:
            return {}
        shared, base = self._stream.manager.reader_states, epoch * EPOCH
        return {
            name: ReaderState(base + state.position, state.json)
            for name, state in self._checked.states(done).items()
            if name not in shared or shared[name][0] <= base + state.position
        }

    def close(self) -> None:
        """End the running pass, and the workers that were started for this rank."""
        if self._checked is not None and self._loader is not None:
            self._checked.close()
            self._loader.close()
        self._loader = self._checked = None

    def _reader(self, epoch: int, start: int) -> CheckedReader:
        """Return the reader of ``epoch``, which knows the other groups' states up to ``start``."""
        if self._checked is None or self._loader is None or self._loader.epoch != epoch:
            self._checked = self._new_reader(epoch)
        base, saved = epoch * EPOCH, self._stream.manager.reader_states.items()
        self._checked.adopt(
            {name: (at - base, text) for name, (at, text) in saved if 0 <= at - base <= start}
        )
        return self._checked

    def _new_reader(self, epoch: int) -> CheckedReader:
        stream = self._stream

        def renew() -> tuple[Any, Any]:
            """Begin the epoch with the present loader if it has read all that comes before, and else with a new one."""
            if self._loader is not None and not self._can_continue(self._loader, epoch):
                self._loader.close()
                self._loader = None
            self._loader = self._advanced(self._loader, epoch)
            iterated = self._loader.iterated
            # A used loader's state cannot be told from that of one which has read nothing in this epoch.
            is_stateful = has_state(iterated) and not (stream.needs_history and epoch)
            return iterated, iterated if is_stateful else None

        def iterate(start: int) -> AbstractContextManager[Iterator[Any]]:
            assert self._loader is not None
            return self._iterate(self._loader, epoch, start)

        if self._checked is not None:
            self._checked.close()
        loader, saver = renew()
        self._first = []
        return CheckedReader(
            loader,
            self._name,
            lambda kind, **fields: stream.manager.events.emit(kind, **fields),
            saver=saver,
            epochs=1,
            note_every=_CHECK_EVERY,
            state_every=None,
            check_every=_CHECK_EVERY,
            iterate=iterate,
            renew=renew,
        )

    def _can_continue(self, loader: _Loader, epoch: int) -> bool:
        stream = self._stream
        if stream.lasts_one_epoch or not stream.first_epoch() <= loader.epoch < epoch:
            return False
        return self._checked is not None and self._checked.position >= stream.taken(loader.epoch)

    def _advanced(self, loader: _Loader | None, epoch: int) -> _Loader:
        """Bring ``loader``, or a new one, to the start of ``epoch``. This seeds the global generators."""
        stream = self._stream
        loader = loader or _Loader(self._build(), min(stream.first_epoch(), epoch))
        for earlier in range(loader.epoch + 1, epoch) if stream.needs_history else ():
            # As far as the group that trained on it has read, which was one batch ahead.
            with self._iterate(loader, earlier, 0) as batches:
                exhaust(itertools.islice(batches, stream.taken(earlier) + 1))
        loader.epoch = epoch
        seed_all(seed_of(stream.seed(), "order", epoch))
        set_epoch(loader.given, epoch)
        return loader

    @contextmanager
    def _iterate(self, loader: _Loader, epoch: int, start: int) -> Generator[Iterator[Any]]:
        """Begin a pass whose next batch is number ``start``. This seeds the global generators."""
        seed = self._stream.seed()
        if not isinstance(dealt := loader.given, Dealt):
            seed_all(seed_of(seed, "order", epoch))
            with one_pass(loader.iterated) as batches:
                yield self._seeded(batches, epoch, start)
            return
        # Accelerate reads one round ahead, so each has the seed of the one before, and the first two share one.
        seed_all(seed_of(seed, "read", epoch, 0))
        with one_pass(loader.iterated) as batches:
            rounds = dealt.rounds(batches)
            first = () if start else self._first_two(rounds, generator_states())
            yield itertools.chain(first, self._seeded(rounds, epoch, max(1, start - 1)))

    def _first_two(self, rounds: Iterator[Any], generators: tuple[Any, ...]) -> Iterator[Any]:
        with self._drawing(lambda: restore_generators(generators)):
            both = list(itertools.islice(rounds, 2))
        self._first = both[:1]
        yield from both

    def _seeded(self, batches: Iterator[Any], epoch: int, start: int) -> Iterator[Any]:
        for at in itertools.count(start):
            with self._drawing(lambda at=at: seed_all(seed_of(self._stream.seed(), "read", epoch, at))):
                one = list(itertools.islice(batches, 1))
            if not one:
                return
            yield one[0]

    def _drawing(self, set_generators: Callable[[], None]) -> AbstractContextManager[None]:
        """Return the block of one read. The first one shows whether the stream uses the global generators."""
        if self._helper == threading.get_ident():
            return nullcontext()
        set_generators()
        return self._noting_draws() if self._stream.threads is Threads.UNKNOWN else nullcontext()

    @contextmanager
    def _noting_draws(self) -> Generator[None]:
        before = host_states()
        yield
        self._stream.threads = Threads.ANY if host_states() == before else Threads.TRAINING
