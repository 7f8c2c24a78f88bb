"""Reads the stream of one virtual rank from any batch on.

A returning group opens its stream on another thread. The others wait for it if no other thread can, or if it gets another
virtual rank than the one of its index.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Generator, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager
from typing import Any

from torchft_plus.core.data.randomness.seeding import generators_kept
from torchft_plus.core.data.sources.closing import one_pass
from torchft_plus.core.data.streams.checked_reader import CheckedReader, Match
from torchft_plus.core.data.streams.reader_state import from_json, to_json
from torchft_plus.core.manager.record_encoding import StreamFields
from torchft_plus.core.manager.training.readers import ReaderState, as_reader_states
from torchft_plus.scripting.loaders.copies.rank_loaders import EPOCH
from torchft_plus.scripting.loaders.indexed.sampling import exhaust
from torchft_plus.scripting.loaders.randomness.stream_generators import (
    States,
    WithGenerators,
    get_states,
    set_states,
)
from torchft_plus.scripting.loaders.sources.dealt import Dealt
from torchft_plus.scripting.loaders.streams.dataset_state import has_state
from torchft_plus.scripting.loaders.streams.rank_generators import RankGenerators
from torchft_plus.scripting.loaders.streams.stream_state import History, OpenedLoader, Stream, Threads

_CHECK_EVERY = 8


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
        self._fields = StreamFields(name)
        self._generators = RankGenerators(stream, virtual_rank, self._fields.generators)
        self._loader: OpenedLoader | None = None
        self._checked: CheckedReader | None = None
        """Covers the epoch of ``_loader``. It is set if and only if that is."""
        self._first: list[Any] = []
        """The first round of a ``Dealt`` loader in that epoch, if it was read."""
        self._helper: int | None = None
        """The thread that reads in place of the training thread, while it does."""

    def batches(self, epoch: int, start: int) -> Iterator[Any]:
        """Yield the batches of ``epoch`` from number ``start`` on."""
        self.seek(epoch, start)
        stream = self._stream
        if stream.trained_since is None:
            stream.trained_since = epoch * EPOCH + start
        for at in itertools.count(start):
            with self._generators.reading(epoch, repeats=False):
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
                stream.loaders.adopt(from_json(text), epoch * EPOCH + start)
        is_next = epoch == (stream.first_epoch() if self._loader is None else self._loader.epoch + 1)
        # Only the start of the next epoch is reached as in the stock job. Any other place needs batches to be read again.
        repeats = bool(start) or not is_next

        def attempt() -> None:
            with ExitStack() as on_failure, self._generators.reading(epoch, repeats):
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
        if stream.threads is not Threads.ANY:
            return None
        if epoch > stream.first_epoch() and (stream.needs_history or stream.script_may_tell_epoch):
            return None  # The order depends on more than the epoch that this thread could tell the loader.
        if self._shared_changes():
            return None  # The script would change the stream while it is read.
        with self._generators.reading(epoch, repeats=True):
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
        shared = self._stream.manager.reader_states
        base = epoch * EPOCH
        # The reader counts from the start of its epoch, and the groups from the start of the run.
        states = {
            name: ReaderState(base + state.position, state.json)
            for name, state in self._checked.states(done).items()
            if name not in shared or shared[name][0] <= base + state.position
        }
        states |= self._generators.to_share(epoch, shared)
        changes = self._stream.loaders.changes.to_share(
            after=max(0, self._fields.changes.read(shared).version)
        )
        if changes and (text := to_json(changes)):
            last_position, *_ = changes[-1]
            states |= as_reader_states(self._fields.changes.entries(last_position, text))
        return states

    def began_differently(self) -> bool:
        """Return whether another process has begun this stream's open epoch with other generators."""
        return self._generators.began_differently()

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
            stream.history = History.NEEDED
            self.close()
            match = self._reader(epoch, start).compared_seek(start)
            stream.history = History.NEEDED if match is Match.ALL else History.USELESS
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
        return self._fields.changes.read(self._stream.manager.reader_states).text

    def _may_remember_epochs(self) -> bool:
        """Return whether to retry a seek whose batches differ, by reading the earlier epochs first.

        A doubt about the data may have another cause than the stream's history, so each process tries once even then.
        """
        stream = self._stream
        if stream.needs_history or stream.loaders.is_older_run():
            return False
        return stream.history is History.UNTRIED or stream.loaders.reservations.is_repeatable

    def _must_end_last_epoch(self, epoch: int) -> bool:
        """Return whether to read the end of the epoch before, for its generators or to have batches to compare."""
        stream = self._stream
        if self._loader is not None or epoch <= stream.first_epoch() or stream.loaders.is_older_run():
            return False
        if stream.trained_since is not None and stream.trained_since < epoch * EPOCH:
            return True
        if stream.loaders.changes.all:
            return False  # This process does not know the stream as it was then.
        return bool(self._generators.shared(epoch - 1) and stream.draws.in_reads)

    def _reader(self, epoch: int, start: int) -> CheckedReader:
        """Return the reader of ``epoch``, which knows the other groups' states up to ``start``."""
        if self._checked is None or self._loader is None or self._loader.epoch != epoch:
            self._checked = self._new_reader(epoch)
        base = epoch * EPOCH
        saved = self._stream.manager.reader_states.items()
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
            loader.saver = (
                WithGenerators(loader.iterated, self._generators.drawn_in_reads) if is_stateful else None
            )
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

    def _continues(self, loader: OpenedLoader, epoch: int) -> bool:
        """Return whether ``loader`` can go on to ``epoch``, so that no new one is needed."""
        stream = self._stream
        if not stream.first_epoch() <= loader.epoch < epoch:
            return False
        if stream.needs_history:
            return True
        if stream.loaders.is_older_run():
            return False  # Such a run has had a new loader in each epoch.
        assert self._checked is not None
        return self._checked.has_ended or self._checked.position >= stream.taken(loader.epoch)

    def _advanced(self, loader: OpenedLoader | None, epoch: int) -> OpenedLoader:
        """Bring ``loader``, or a new one, to the start of ``epoch``. This sets the global generators."""
        stream = self._stream
        follows_on = loader is not None
        if loader is None:
            # The script's own loader already has the changes that this pass must begin without.
            is_too_late = self._is_early(epoch) and bool(stream.loaders.changes.all)
            source = stream.loaders.open(self._virtual_rank, may_be_own=not is_too_late)
            loader = OpenedLoader(source, min(stream.first_epoch(), epoch))
            loader.source.compared_to = self._checked_position()
        for earlier in range(loader.epoch + 1, epoch) if stream.needs_history else ():
            if not follows_on:
                set_states(stream.initial_generators())
            self._tell(loader, earlier)
            # As far as the group that trained on it has read, which was one batch ahead.
            with self._iterate(loader, earlier, 0) as batches:
                exhaust(itertools.islice(batches, stream.taken(earlier) + 1))
            follows_on = True
        self._generators.begin_epoch(epoch, follows_on)
        self._tell(loader, epoch)
        return loader

    def _tell(self, loader: OpenedLoader, epoch: int) -> None:
        """Give ``loader`` the script's changes up to the start of ``epoch``, and call ``set_epoch``."""
        loaders = self._stream.loaders
        loader.epoch = epoch
        if not self._is_early(epoch):
            with generators_kept():
                loader.source.follow(epoch * EPOCH)
        self._generators.seed("order", epoch)
        with self._stream.draws.beginning(may_have_workers=True):
            loaders.tell_epoch(loaders.takers(loader.source.given), epoch)

    def _is_early(self, epoch: int) -> bool:
        return epoch == 0 and self._stream.begins_early()

    # --- a pass ---

    @contextmanager
    def _iterate(self, loader: OpenedLoader, epoch: int, start: int) -> Generator[Iterator[Any]]:
        """Begin a pass whose next batch is number ``start``."""
        key = ("read", epoch, 0) if isinstance(loader.source.given, Dealt) else ("order", epoch)
        self._generators.seed(*key)
        with ExitStack() as stack:
            with self._stream.draws.beginning(loader.may_have_workers):
                batches = stack.enter_context(one_pass(loader.iterated))
            if loader.saver is not None:
                set_states(loader.saver.loaded)
                loader.saver.loaded = {}
            items = loader.items(batches)
            if not start and self._is_early(epoch) and self._stream.loaders.stock_reads_ahead:
                self._generators.seed("read", epoch, 0)
                items = itertools.chain(self._stream.read_one(items), items)
            yield self._items(loader, items, epoch, start, get_states())

    def _items(
        self, loader: OpenedLoader, items: Iterator[Any], epoch: int, start: int, begun: States
    ) -> Iterator[Any]:
        stream = self._stream
        is_dealt = isinstance(loader.source.given, Dealt)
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
                self._generators.seed("read", epoch, at - is_dealt)
                one = stream.read_one(items)
            if not one:
                return
            if is_dealt and not at:
                self._first = one
            yield one[0]
