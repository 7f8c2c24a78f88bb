"""Reads each virtual rank's batches with the loader that the script builds for it.

This process reads its own rank from the script's own objects, and any other rank from a copy that follows those. A sampler
runs under a seed that is equal for all virtual ranks, so that one which shuffles with a global generator and then takes its
rank's part splits the data correctly.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sized
from contextlib import closing
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, SequentialSampler

from torchft_plus.core.data.randomness.seeding import generators_kept, seed_of
from torchft_plus.core.data.sources.closing import close_reader
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.record_encoding import loader_fields
from torchft_plus.core.manager.training.readers import ReaderState
from torchft_plus.scripting.loaders.checks.repeated_batches import RepeatedBatches
from torchft_plus.scripting.loaders.copies.rank_loaders import EPOCH, Builder, RankLoader, RankLoaders
from torchft_plus.scripting.loaders.copies.rank_loaders import LoaderFunction as LoaderFunction
from torchft_plus.scripting.loaders.indexed.index_rank import IndexRank
from torchft_plus.scripting.loaders.positions.entry import Entry
from torchft_plus.scripting.loaders.randomness.stream_generators import States
from torchft_plus.scripting.loaders.sources.dealt import Dealt, Rounds
from torchft_plus.scripting.loaders.sources.epoch_source import EpochSource, Reading
from torchft_plus.scripting.loaders.sources.source import Read, with_ends
from torchft_plus.scripting.loaders.streams.stream_rank import StreamRank
from torchft_plus.scripting.loaders.streams.stream_state import Stream


class FunctionSource(EpochSource):
    """Its position counts batches. An epoch ends with the shortest loader.

    Args:
        manager: has the committed positions and reader states.
        function: builds the loader of a virtual rank. It is called for this process's, and whenever another is opened.
        ranks: the number of virtual ranks.
        name: the loader's name.
        build_seed: ``function`` runs under a seed derived from this, because it is called before the groups have met.
        seed: returns the seed from which all others are derived.
        reading: how this process reads.

    Raises:
        TypeError: ``function`` does not return a loader that can be iterated more than once.
    """

    period = EPOCH

    def __init__(
        self,
        manager: Manager,
        function: LoaderFunction,
        ranks: int,
        name: str,
        build_seed: int,
        seed: Callable[[], int],
        reading: Reading,
    ) -> None:
        self._manager = manager
        self._seed = seed
        self._build_seed = build_seed
        self._loader_name = name
        self._reading = reading
        self.ranks = ranks
        self._fields = loader_fields(name)
        self._indexed: dict[int, IndexRank] = {}
        self._streams: dict[int, StreamRank] = {}
        builder = function if isinstance(function, Builder) else Builder(function)
        self._loaders = RankLoaders(
            builder, reading, ranks, seed_of(build_seed, "build"), self._is_older_run, manager
        )
        self.reservations = self._loaders.reservations
        self.changes = self._loaders.changes
        self.told_epochs = self._loaders.told_epochs
        self.repeated = RepeatedBatches(self.reservations, self._load_again)
        first = self.own = self._loaders.own
        if isinstance(first, Iterator) or not hasattr(first, "__iter__"):
            raise TypeError(
                f"the function (rank, world_size) returned a {type(first).__name__}: it must return a loader that "
                "can be iterated in every epoch, such as a DataLoader"
            )
        self.name = self._name_for(first)
        self.dataset = getattr(first, "dataset", None)
        self.batch_size = getattr(first, "batch_size", None)
        self.is_stream = not _has_indices(first)
        self.reads_ahead_as_stock = self.is_stream and not (
            self._loaders.has_exact_length or self._loaders.is_ahead_of_stock
        )
        self._stream: Stream | None = None
        if self.is_stream:
            self._stream = Stream(
                manager,
                self._loaders,
                self._stream_seed,
                lambda: self._entry.epoch,
                self._taken,
                self._begins_early,
            )
        self._dealt = first if isinstance(first, Dealt) else None
        """If this is set, all virtual ranks take their batches from ``_rounds``, which reads the home rank of ``_streams``."""
        self.is_read_once = self._dealt is not None
        self._rounds = Rounds(
            partial(self._read_own, reading.home), lambda: self.committed(manager.positions)
        )
        self._behind: int | None = None
        """How many batches the last seek on another thread had to read, if it continued an earlier one."""
        with self._loaders.using(reading.home), generators_kept():
            self.samples = None if self.is_stream else _length_of(self.dataset)
            self.batches = _length_of(first)
            if (
                reading.home
                and self.batches is not None
                and not (self._dealt or builder.has_equal_lengths(first))
            ):
                self._measure_first_rank()

    def read(self, virtual_rank: int, position: int) -> Iterator[Read]:
        if self._dealt is None:
            return self._read_own(virtual_rank, position)
        return self._read_part(self._dealt, virtual_rank, position)

    def committed(self, positions: Mapping[str, int]) -> int:
        epochs_ended = positions.get(self._fields.epochs_ended.name, 0)
        return max(positions.get(self.name, 0), epochs_ended * self.period)

    def positions_after(self, start: int, count: int, ends_epoch: bool) -> dict[str, int]:
        fields = self._fields
        committed = self._manager.positions
        epoch, done = divmod(start, self.period)
        positions = {self.name: start + count}
        if ends_epoch:
            positions |= fields.epochs_ended.entries(epoch + 1)
        if self.name not in committed:  # The run begins here, so it follows this release.
            positions |= fields.reads_scripts_objects.entries()
            if self._begins_early():
                positions |= fields.began_before_hooks.entries()
        follows_epoch = epoch > 0 and done == 0
        if self._stream and follows_epoch and self._length(epoch - 1) != self._stored_length(epoch - 1):
            positions |= fields.epoch_lengths.at(epoch - 1).entries(self._length(epoch - 1))
        return positions

    def batches_before(self, position: int) -> int:
        return position % self.period

    def samples_in(self, start: int, count: int) -> int:
        return count * (self.batch_size or 0)

    def keep(self, virtual_ranks: Collection[int] = ()) -> None:
        home = self._reading.home
        for ranks in (self._streams, self._indexed):
            for virtual_rank in ranks.keys() - {home, *virtual_ranks}:
                ranks.pop(virtual_rank).close()
        if home in self._indexed and home not in virtual_ranks:
            self._indexed[home].close()

    def close(self) -> None:
        self._rounds.close()
        for ranks in (self._streams, self._indexed):
            while ranks:
                ranks.popitem()[1].close()

    def begin_early(self) -> bool:
        """Begin the first pass of a new run now, if the stock loop does. Return whether it has begun."""
        if not self._begins_early() or self._stream_seed() is not None:  # The run's seed is not known yet.
            return False
        self._stream_of(self._reading.home).seek(0, 0)
        return True

    def borrow_generators(self, own: States, first: States) -> None:
        """See ``Stream.borrow``."""
        if self._stream is not None and self._stream_seed() is None:
            self._stream.borrow(own, first)

    def is_told_epoch_by_script(self, part: object) -> bool:
        """Return whether the script has called ``set_epoch`` on this part of its loader."""
        return self._loaders.changes.tells_epoch(part)

    def prepare_first_batch(self, virtual_rank: int) -> None:
        """Build the loader that the next ``first_batch`` reads."""
        self._loaders.build_ahead(virtual_rank)

    def first_batch(self, virtual_rank: int) -> list[Any]:
        if self._stream is not None:
            first = self._stream.first_batch(virtual_rank)
            return (
                first if self._dealt is None else [self._dealt.part(one, virtual_rank, None) for one in first]
            )
        with self._loaders.using(virtual_rank):
            return self._loaders.with_unread_copy(virtual_rank, partial(self._first_by_index, virtual_rank))

    def step_committed(self, has_contributed: bool) -> None:
        super().step_committed(has_contributed)
        self._loaders.changes.step_ended()

    def rounds_of_step(self) -> list[Any]:
        return self._rounds.since(self.committed(self._manager.positions))

    def follow_other_groups(self) -> None:
        if (own := self._stream_of(self._reading.home)).began_differently():
            own.close()

    def likely_rank(self, own: int) -> int | None:
        return own if self.is_stream else None

    def plan_seek(self, virtual_rank: int, position: int, near: int) -> Callable[[], None] | None:
        own = self._stream_of(self._reading.home if self.is_read_once else virtual_rank)
        place = self._place(position)
        behind = own.behind(*place)
        before = self._behind
        # The run advances during a seek. The training thread reads the rest once that is short, or no longer shrinks.
        if behind is not None and (behind <= near or (before is not None and behind >= before)):
            return None
        self._behind = behind
        self._rounds.close()
        return own.plan_seek(*place)

    def follow(self, position: int, near: int) -> None:
        if self._dealt is None or self._rounds.is_at(position):
            return
        own, (epoch, first) = self._stream_of(self._reading.home), self._place(position)
        behind = own.behind(epoch, first)
        if (first if behind is None else behind) <= near:
            self._rounds.close()
            own.seek(epoch, first)

    def cost_of_failures(self) -> str:
        stream = self._stream
        if stream is None or stream.has_state:
            return ""
        waiting = (
            "a restarted group takes part only once it has read"
            if self.is_read_once
            else "after a failure, all groups wait while one reads"
        )
        return (
            f"the training data is a stream without a state, so {waiting} "
            f"{'all batches of the run' if stream.needs_history else 'the epoch'} so far again. The later the failure, the "
            "longer that takes. To avoid it, give the dataset state_dict() and load_state_dict(), as Hugging Face's streams have"
        )

    def states(self) -> Mapping[str, ReaderState]:
        place = self._place(self.committed(self._manager.positions))
        return {name: state for own in self._streams.values() for name, state in own.states(*place).items()}

    @property
    def _entry(self) -> Entry:
        return Entry.stored(self._manager.positions, self._loader_name)

    def _is_older_run(self) -> bool:
        positions = self._manager.positions
        return self.name in positions and not self._fields.reads_scripts_objects.read(positions)

    def _begins_early(self) -> bool:
        if not (self.is_stream and self._loaders.builder.begins_early):
            return False
        positions = self._manager.positions
        return self.name not in positions or bool(self._fields.began_before_hooks.read(positions))

    def _stream_seed(self) -> int | None:
        return self._seed() if self._reading.seeds_streams or self._is_older_run() else None

    def _measure_first_rank(self) -> None:
        """All groups must plan the same steps, so they take the lengths of rank 0."""
        with self._loaders.using(0):
            first = self._loaders.copy(0).given
            self.name = self._name_for(first)
            self.samples = None if self.is_stream else _length_of(first.dataset)
            self.batches = _length_of(first)

    def _name_for(self, loader: Any) -> str:
        """Groups whose seeds differ would repeat and omit samples. With other names they refuse each other's position."""
        return f"{self._loader_name}: batches of each virtual rank, {_order_of(loader, self._build_seed)}"

    def _place(self, position: int) -> tuple[int, int]:
        """Return the epoch of ``position``, and the batch of the loader that is read there."""
        epoch, done = divmod(position, self.period)
        return epoch, self._entry.batch_to_read(epoch, done)

    def _read_own(self, virtual_rank: int, position: int) -> Iterator[Read]:
        (epoch, first), start = self._place(position), position % self.period
        count = self.batches - start if first < start and self.batches is not None else None
        if self.is_stream:
            certain = (self.batches or 0) - start - 1 if self._loaders.has_exact_length else 0
            return with_ends(
                _at_most(count, self._stream_of(virtual_rank).batches(epoch, first)), position, certain
            )
        stop = None if count is None else first + count
        reads = self._indexed_of(virtual_rank, epoch).read(epoch, first, stop, self._seed(), self.repeated)
        return _moved(reads, position - first)

    def _read_part(self, dealt: Dealt, virtual_rank: int, position: int) -> Iterator[Read]:
        while (read := self._rounds.take(position)) is not None:
            padding = self._streams[self._reading.home].first_round if read.ends_epoch else None
            yield read._replace(batch=dealt.part(read.batch, virtual_rank, padding))
            if read.ends_epoch:
                return
            position = read.end

    def _stream_of(self, virtual_rank: int) -> StreamRank:
        assert self._stream is not None
        if virtual_rank not in self._streams:
            name = f"{self._loader_name}: {'all' if self.is_read_once else f'virtual rank {virtual_rank}'} of {self.ranks}"
            self._streams[virtual_rank] = StreamRank(self._stream, virtual_rank, name)
        return self._streams[virtual_rank]

    def _indexed_of(self, virtual_rank: int, epoch: int) -> IndexRank:
        if virtual_rank in self._indexed and not self._indexed[virtual_rank].can_read(epoch, self._entry):
            self._indexed.pop(virtual_rank).close()
        if virtual_rank not in self._indexed:
            with self._loaders.using(virtual_rank):
                source = self._loaders.open(virtual_rank)
            self._indexed[virtual_rank] = IndexRank(
                self._loaders, source, virtual_rank, self._entry, self._reading.seeds_private
            )
        return self._indexed[virtual_rank]

    def _first_by_index(self, virtual_rank: int, source: RankLoader) -> list[Any]:
        return IndexRank(
            self._loaders, source, virtual_rank, Entry(), self._reading.seeds_private
        ).first_batch(self._seed())

    def _load_again(self, virtual_rank: int, number: int, indices: list[Any]) -> Any:
        return (
            self._indexed[virtual_rank].load(indices, self._seed(), number)
            if virtual_rank in self._indexed
            else None
        )

    def _taken(self, epoch: int) -> int:
        return self._entry.batch_to_read(epoch, self._length(epoch))

    def _length(self, epoch: int) -> int:
        """Return how many batches of each virtual rank the run has taken from an earlier epoch."""
        positions = self._manager.positions
        last_epoch, last = divmod(positions.get(self.name, 0), self.period)
        stored = self._fields.epoch_lengths.at(epoch).read(positions)
        if stored is not None:
            return stored
        return last if last_epoch == epoch else self._stored_length(epoch)

    def _stored_length(self, epoch: int) -> int:
        """Return the length that the run has stored for ``epoch``, or else for the last epoch before it, or else 0."""
        lengths = self._fields.epoch_lengths.read(self._manager.positions)
        earlier = [one for one in lengths if one <= epoch]
        return lengths[max(earlier)] if earlier else 0


def _moved(reads: Generator[Read], distance: int) -> Iterator[Read]:
    with closing(reads):
        for batch, end, ends_epoch in reads:
            yield Read(batch, end + distance, ends_epoch)


def _at_most(count: int | None, batches: Iterator[Any]) -> Iterator[Any]:
    try:
        yield from itertools.islice(batches, count)
    finally:
        close_reader(batches)


def _length_of(dataset: Any) -> int | None:
    try:
        return len(dataset)
    except (TypeError, NotImplementedError):
        return None


def _order_of(loader: Any, seed: int) -> str:
    """Return what decides the order of ``loader``. That is ``seed``, unless its sampler is known not to use it."""
    sampler: Any = getattr(getattr(loader, "batch_sampler", None), "sampler", None)
    if type(sampler) is DistributedSampler:
        return f"seed {sampler.seed}" if sampler.shuffle else "in order"
    return "in order" if type(sampler) is SequentialSampler else f"seed {seed}"


def _has_indices(loader: Any) -> bool:
    """Return whether ``loader`` only loads the batches of a finite ``batch_sampler``, so that any can be read at once."""
    plain = type(loader).__iter__.__qualname__ in ("DataLoader.__iter__", "StatefulDataLoader.__iter__")
    if not (plain and isinstance(loader, DataLoader)) or isinstance(loader.dataset, IterableDataset):  # pyright: ignore[reportUnknownMemberType]
        return False
    batches: Any = loader.batch_sampler
    return isinstance(batches, Sized) and isinstance(getattr(batches, "sampler", batches), Sized)
