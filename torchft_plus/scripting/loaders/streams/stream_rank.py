"""Reads the stream of one virtual rank from any batch on.

A returning group opens its stream on another thread. The others wait for it if no other thread can, or if it gets another
virtual rank than the one of its index.
"""

from __future__ import annotations

import itertools
import sys
import threading
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from enum import Enum, auto
from typing import Any

from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all, seed_of
from torchft_plus.core.data.sources.closing import keeps_workers, one_pass, stop_workers
from torchft_plus.core.data.sources.held import held, may_reuse_memory
from torchft_plus.core.data.streams.checked_reader import CheckedReader, Match
from torchft_plus.core.data.streams.reader_state import from_json, to_json
from torchft_plus.core.manager.training.readers import ReaderState
from torchft_plus.scripting.loaders.copies.rank_loaders import EPOCH, RankLoader, RankLoaders
from torchft_plus.scripting.loaders.indexed.sampling import exhaust
from torchft_plus.scripting.loaders.positions.committed import FollowedManager
from torchft_plus.scripting.loaders.randomness.stream_generators import (
    Borrowed,
    Draws,
    States,
    WithGenerators,
    after_worker_seed,
    get_states,
    just_seeded,
    packed,
    set_states,
    unpacked,
)
from torchft_plus.scripting.loaders.sources.dealt import Dealt
from torchft_plus.scripting.loaders.sources.epoch_source import epoch_takers
from torchft_plus.scripting.loaders.streams.dataset_state import StreamLoader, has_state, with_state

_CHECK_EVERY = 8
_GENERATORS = " (generators)"
_CHANGES = " (changes)"


class Threads(Enum):
    """Which threads can read a stream. Only the training thread may use the global generators."""

    UNKNOWN = auto()
    """Nothing has been read yet."""
    ANY = auto()
    TRAINING = auto()
    """It draws from the global generators, or has given other batches on another thread."""


class _History(Enum):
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
        self.history = _History.UNTRIED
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
        return self.history is _History.NEEDED or not self.is_told_epoch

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
        with closing(_Loader(source, 0)) as loader, one_pass(loader.iterated) as batches:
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


class _Loader:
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


class StreamRank:
    """The stream of one virtual rank. It stays where it was read to, until it is closed.

    Args:
        stream: what the ranks have in common.
        virtual_rank: the virtual rank.
        name: the name under which the groups share its states.
    """

    def __init__(self, stream: Stream, virtual_rank: int, name: str) -> None:
        self._stream = stream
        self._virtual_rank = virtual_rank
        self._name = name
        self._is_home = virtual_rank == stream.loaders.home
        self._loader: _Loader | None = None
        self._checked: CheckedReader | None = None
        """Covers the epoch of ``_loader``. It is set if and only if that is."""
        self._first: list[Any] = []
        """The first round of a ``Dealt`` loader in that epoch, if it was read."""
        self._helper: int | None = None
        """The thread that reads in place of the training thread, while it does."""
        self._began: tuple[int, States] | None = None
        """The last epoch that was begun, and the generators at that moment."""
        self._left: States = {}
        """The generators after the last read. Those of the home rank stay with the script instead."""

    def batches(self, epoch: int, start: int) -> Iterator[Any]:
        """Yield the batches of ``epoch`` from number ``start`` on."""
        self.seek(epoch, start)
        stream = self._stream
        if stream.trained_since is None:
            stream.trained_since = epoch * EPOCH + start
        for at in itertools.count(start):
            with self._reading(epoch, repeats=False):
                if self._checked is None:  # It was closed, to begin as the other groups did.
                    self._seek(epoch, at)
                assert self._checked is not None
                read = next(self._checked, None)
            if read is None:
                return
            stream.loaders.check_split(self._virtual_rank)
            yield read[0]

    def seek(self, epoch: int, start: int) -> None:
        """Read up to batch number ``start`` of ``epoch``, and compare with the batches that the rank has really read."""
        stream = self._stream
        if stream.loaders.changes.front is None and (text := self._shared_changes()):
            with stream.loaders.using(self._virtual_rank):
                stream.loaders.adopt(from_json(text)[1], epoch * EPOCH + start)
        is_next = epoch == (stream.first_epoch() if self._loader is None else self._loader.epoch + 1)
        repeats = bool(start) or not is_next

        def attempt() -> None:
            with ExitStack() as on_failure, self._reading(epoch, repeats):
                on_failure.callback(self.close)
                if not start and self._must_end_last_epoch(epoch):
                    self._end_epoch(epoch - 1)
                self._seek(epoch, start)
                on_failure.pop_all()

        if repeats:
            stream.loaders.openings.retried(attempt)
        else:
            attempt()

    def behind(self, epoch: int, start: int) -> int | None:
        """Return how many batches are left to read before ``start``, or None if the reader must be opened for that."""
        if self._loader is None or self._checked is None or self._loader.epoch != epoch:
            return None
        return start - self._checked.position if self._checked.position <= start else None

    def plan_seek(self, epoch: int, start: int) -> Callable[[], None] | None:
        """Return a function that does the work of ``seek`` on another thread, or None if no other thread can."""
        stream = self._stream
        is_later = epoch > stream.first_epoch()
        if stream.threads is not Threads.ANY or (
            is_later and (stream.needs_history or stream.script_may_tell_epoch)
        ):
            return None
        if self._shared_changes():
            return None  # The script would change the stream while it is read.
        with self._reading(epoch, repeats=True):
            read = self._reader(epoch, start).plan_seek(start)

        def seek() -> None:
            self._helper = threading.get_ident()
            try:
                with stream.loaders.using(self._virtual_rank):
                    if not read():
                        stream.threads = Threads.TRAINING
                        self.close()
            finally:
                self._helper = None

        return seek

    def first_round(self) -> Any:
        """Return the first round of a ``Dealt`` loader in the open epoch. A loader that was restored has skipped it."""
        assert self._loader is not None
        epoch = self._loader.epoch
        if not self._first:
            with self._stream.loaders.using(self._virtual_rank), generators_kept():
                loader = self._advanced(None, epoch)
                with closing(loader), self._iterate(loader, epoch, 0) as rounds:
                    next(rounds)
        return self._first[0]

    def states(self, epoch: int, done: int) -> Mapping[str, ReaderState]:
        """Return the states that the other groups lack, once the run has committed ``done`` batches of ``epoch``."""
        if self._loader is None or self._checked is None or self._loader.epoch != epoch:
            return {}
        shared, base = self._stream.manager.reader_states, epoch * EPOCH
        states = {
            name: ReaderState(base + state.position, state.json)
            for name, state in self._checked.states(done).items()
            if name not in shared or shared[name][0] <= base + state.position
        }
        draws, name = self._stream.draws, self._name + _GENERATORS
        # A state is sent again only with a new position.
        version = base + len(draws.all) + len(draws.in_reads)
        if self._began is not None and draws.all and shared.get(name, [-1])[0] < version:
            text = to_json({"states": packed(draws.of(self._began[1])), "in_reads": sorted(draws.in_reads)})
            states[name] = ReaderState(version, text or "")
        name = self._name + _CHANGES
        changes = self._stream.loaders.changes.to_share(after=shared.get(name, [0])[0])
        if changes and (text := to_json(changes)):
            states[name] = ReaderState(changes[-1][0], text)
        return states

    def began_differently(self) -> bool:
        """Return whether another process has begun this stream's open epoch with other generators."""
        if self._began is None:
            return False
        epoch, own = self._began
        return own | self._shared_generators(epoch) != own

    def close(self) -> None:
        """End the running pass, and the workers that were started for this rank."""
        if self._checked is not None and self._loader is not None:
            with self._stream.loaders.using(self._virtual_rank):
                self._checked.close()
                self._loader.close()
        self._loader = self._checked = None

    # --- seeking ---

    def _seek(self, epoch: int, start: int) -> None:
        stream = self._stream
        match = self._reader(epoch, start).compared_seek(start)
        if match is not Match.ALL and epoch > stream.first_epoch() and self._may_remember_epochs():
            stream.history = _History.NEEDED
            self.close()
            match = self._reader(epoch, start).compared_seek(start)
            stream.history = _History.NEEDED if match is Match.ALL else _History.USELESS
        if match is not Match.ALL:
            stream.loaders.reservations.differs(self._virtual_rank)

    def _end_epoch(self, epoch: int) -> None:
        """Read as far as the rank has in ``epoch``, which was one batch ahead."""
        checked_epoch, checked = divmod(self._checked_position(), EPOCH)
        if checked_epoch == epoch:
            self._seek(epoch, checked)
            assert self._checked is not None
            exhaust(itertools.islice(self._checked, max(0, self._stream.taken(epoch) + 1 - checked)))

    def _checked_position(self) -> int:
        """Return up to where the groups know a fingerprint of the rank's batches."""
        return self._stream.manager.reader_states.get(CheckedReader.check_name(self._name), [0])[0]

    def _shared_changes(self) -> str:
        return self._stream.manager.reader_states.get(self._name + _CHANGES, (0, ""))[1]

    def _may_remember_epochs(self) -> bool:
        """A doubt about the data does not rule this out, because it may have another cause. So each process tries once."""
        stream = self._stream
        if stream.needs_history or stream.loaders.is_older_run():
            return False
        return stream.history is _History.UNTRIED or stream.loaders.reservations.is_repeatable

    def _must_end_last_epoch(self, epoch: int) -> bool:
        """Return whether to read the end of the epoch before, for its generators or to have batches to compare."""
        stream = self._stream
        if self._loader is not None or epoch <= stream.first_epoch() or stream.loaders.is_older_run():
            return False
        if stream.trained_since is not None and stream.trained_since < epoch * EPOCH:
            return True
        if stream.loaders.changes.all:
            return False  # This process does not know the stream as it was then.
        return bool(self._shared_generators(epoch - 1) and stream.draws.in_reads)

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
            if self._loader is not None and not self._continues(self._loader, epoch):
                self._loader.close()
                self._loader = None
            loader = self._loader = self._advanced(self._loader, epoch)
            # A used loader's state cannot be told from that of one which has read nothing in this epoch.
            is_stateful = has_state(loader.iterated) and not (stream.needs_history and epoch)
            loader.saver = WithGenerators(loader.iterated, self._drawn_in_reads) if is_stateful else None
            return loader.iterated, loader.saver

        def iterate(start: int) -> AbstractContextManager[Iterator[Any]]:
            assert self._loader is not None
            return self._iterate(self._loader, epoch, start)

        if self._checked is not None and self._loader is not None:
            # Another group may have ended the last epoch.
            if self._loader.epoch < epoch and stream.needs_history:
                rest = stream.taken(self._loader.epoch) - self._checked.position
                exhaust(itertools.islice(self._checked, rest + 1 if rest > 0 else 0))
            self._checked.close()
        loader, saver = renew()
        self._first = []
        return CheckedReader(
            loader,
            self._name,
            stream.manager.events.emit,
            saver=saver,
            epochs=1,
            note_every=_CHECK_EVERY,
            state_every=None,
            check_every=_CHECK_EVERY,
            iterate=iterate,
            renew=renew,
        )

    def _continues(self, loader: _Loader, epoch: int) -> bool:
        stream = self._stream
        if not stream.first_epoch() <= loader.epoch < epoch:
            return False
        if stream.needs_history:
            return True
        if stream.loaders.is_older_run():
            return False  # Such a run has had a new loader in each epoch.
        assert self._checked is not None
        return self._checked.has_ended or self._checked.position >= stream.taken(loader.epoch)

    def _advanced(self, loader: _Loader | None, epoch: int) -> _Loader:
        """Bring ``loader``, or a new one, to the start of ``epoch``. This sets the global generators."""
        stream = self._stream
        follows_on = loader is not None
        if loader is None:
            # The script's own loader already has the changes that this pass must begin without.
            is_too_late = self._is_early(epoch) and bool(stream.loaders.changes.all)
            source = stream.loaders.open(self._virtual_rank, may_be_own=not is_too_late)
            loader = _Loader(source, min(stream.first_epoch(), epoch))
            loader.source.compared_to = self._checked_position()
        for earlier in range(loader.epoch + 1, epoch) if stream.needs_history else ():
            if not follows_on:
                set_states(stream.initial_generators())
            self._tell(loader, earlier)
            # As far as the group that trained on it has read, which was one batch ahead.
            with self._iterate(loader, earlier, 0) as batches:
                exhaust(itertools.islice(batches, stream.taken(earlier) + 1))
            follows_on = True
        if stream.seed() is None:
            self._began = epoch, self._generators_at(epoch, follows_on)
            set_states(self._began[1])
        self._tell(loader, epoch)
        return loader

    def _tell(self, loader: _Loader, epoch: int) -> None:
        loaders = self._stream.loaders
        loader.epoch = epoch
        if not self._is_early(epoch):
            with generators_kept():
                loader.source.follow(epoch * EPOCH)
        self._seed("order", epoch)
        with self._stream.draws.beginning(may_have_workers=True):
            loaders.tell_epoch(loaders.takers(loader.source.given), epoch)

    def _is_early(self, epoch: int) -> bool:
        return epoch == 0 and self._stream.begins_early()

    # --- the generators ---

    @contextmanager
    def _reading(self, epoch: int, repeats: bool) -> Generator[None]:
        """The block in which the training thread reads. ``repeats``: the stock job would not read these batches now."""
        with self._stream.borrowed.reading(self._stream.draws), self._with_generators(epoch, repeats):
            yield

    @contextmanager
    def _with_generators(self, epoch: int, repeats: bool) -> Generator[None]:
        stream, loaders = self._stream, self._stream.loaders
        stream.epoch_begins(epoch)
        with loaders.using(self._virtual_rank):
            if (changed := loaders.changes.date(epoch * EPOCH)) and not repeats:
                self._changed_within_epoch(changed[0])
            if self._is_home and not repeats and stream.seed() is None:
                yield
                stream.left = get_states() if stream.draws.all else {}
                return
            with generators_kept():
                set_states(self._left)
                yield
                left = stream.draws.of(get_states())
        if not self._is_home:
            self._left = left
        elif stream.seed() is None:
            set_states(left)
            stream.left = left

    def _changed_within_epoch(self, attribute: str) -> None:
        loaders = self._stream.loaders
        # A stream with a thread of its own reads ahead in the stock job too.
        if loaders.is_ahead_of_stock and not loaders.changes.has_threads:
            loaders.reservations.read_ahead(attribute)

    def _generators_at(self, epoch: int, follows_on: bool) -> States:
        """Return the generators with which this rank begins ``epoch``. ``follows_on``: it has just ended the one before."""
        stream, now = self._stream, get_states()
        if shared := self._shared_generators(epoch):
            return now | shared
        if self._began is not None and self._began[0] == epoch:
            return self._began[1]
        before, after = stream.of_script(epoch) or ({}, now)
        # A restarted process has not seen the script's code between the epochs, but a new seed shows.
        seeded = {
            name: state for name, state in just_seeded(after).items() if state != stream.at_set_up[name]
        }
        if not follows_on:
            last = self._shared_generators(epoch - 1)
            return after | ({} if stream.draws.in_reads else after_worker_seed(last)) | seeded
        if not before:
            return now | seeded
        for name in stream.draws.all & before.keys():
            if now[name] in (before[name], after[name]):
                now[name] = after[name]  # The script has done the same on this rank.
            elif before[name] != after[name] and name in stream.draws.in_reads:
                stream.loaders.reservations.differs(self._virtual_rank)
        return now

    def _shared_generators(self, epoch: int) -> States:
        """Return the generators with which the rank has really begun ``epoch``, if it has shared them."""
        position, text = self._stream.manager.reader_states.get(self._name + _GENERATORS, (-1, ""))
        if not text or position // EPOCH != epoch:
            return {}
        shared, draws = from_json(text)[1], self._stream.draws
        draws.all.update(shared["states"])
        draws.in_reads.update(shared["in_reads"])
        return unpacked(shared["states"])

    def _drawn_in_reads(self) -> States:
        stream = self._stream
        return stream.draws.of(get_states()) if stream.draws.in_reads and stream.seed() is None else {}

    def _seed(self, *key: object) -> None:
        if (seed := self._stream.seed()) is not None:
            seed_all(seed_of(seed, *key))

    # --- a pass ---

    @contextmanager
    def _iterate(self, loader: _Loader, epoch: int, start: int) -> Generator[Iterator[Any]]:
        """Begin a pass whose next batch is number ``start``."""
        self._seed(*(("read", epoch, 0) if isinstance(loader.source.given, Dealt) else ("order", epoch)))
        with ExitStack() as stack:
            with self._stream.draws.beginning(loader.may_have_workers):
                batches = stack.enter_context(one_pass(loader.iterated))
            if loader.saver is not None:
                set_states(loader.saver.loaded)
                loader.saver.loaded = {}
            items = loader.items(batches)
            if not start and self._is_early(epoch) and self._stream.loaders.stock_reads_ahead:
                self._seed("read", epoch, 0)
                items = itertools.chain(self._stream.read_one(items), items)
            yield self._items(loader, items, epoch, start, get_states())

    def _items(
        self, loader: _Loader, items: Iterator[Any], epoch: int, start: int, begun: States
    ) -> Iterator[Any]:
        stream, is_dealt = self._stream, isinstance(loader.source.given, Dealt)
        for at in itertools.count(start):
            loader.source.before_batch(epoch * EPOCH + at)
            if self._helper == threading.get_ident():
                one = list(itertools.islice(items, 1))
            elif is_dealt and at < 2 and stream.seed() is not None:
                # Accelerate reads one round ahead, so each has the seed of the one before, and the first two share one.
                set_states(begun)
                one = stream.read_one(items)
                begun = get_states()
            else:
                self._seed("read", epoch, at - is_dealt)
                one = stream.read_one(items)
            if not one:
                return
            if is_dealt and not at:
                self._first = one
            yield one[0]
