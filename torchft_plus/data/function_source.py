"""Reads each virtual rank's batches with the loader that the script builds for it.

The loaders run under seeds that are equal for all virtual ranks, so that a sampler or stream that shuffles with a global
generator and then takes its rank's part splits the data correctly. Only map-style batches get seeds of their own.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterator, Mapping, Sized
from functools import partial
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, SequentialSampler

from torchft_plus.data.by_index import IndexLoader, options_of
from torchft_plus.data.closing import close_reader
from torchft_plus.data.committed import FollowedManager
from torchft_plus.data.dealt import Dealt, Rounds
from torchft_plus.data.entry import Entry
from torchft_plus.data.epoch_source import EpochSource, epoch_takers
from torchft_plus.data.sampling import exhaust, forgets_epochs, lazily
from torchft_plus.data.seeding import generators_kept, seed_all, seed_of
from torchft_plus.data.source import Read, with_ends
from torchft_plus.data.stream_rank import EPOCH, Stream, StreamRank
from torchft_plus.manager.training.readers import ReaderState
from torchft_plus.manager.training.step_data import NOT_DATA

LoaderFunction = Callable[[int, int], Any]
"""Returns the loader that rank ``rank`` of a DDP job of ``world_size`` ranks would build."""


class _IndexRank:
    """The loader of one virtual rank, if it has a batch sampler."""

    def __init__(self, loader: Any, first_epoch: int) -> None:
        self.loader = loader
        self.epoch = first_epoch - 1
        """The last epoch that the loader has begun."""
        self.undrawn: Iterator[list[int]] = iter(())
        """The batches that the sampler has yet to give in that epoch."""
        self.by_index = IndexLoader(loader.dataset, options_of(loader))

    def close(self) -> None:
        """End the workers that were started for this rank."""
        self.by_index.close()


class FunctionSource(EpochSource):
    """Its position counts batches. An epoch ends with the shortest loader.

    Args:
        manager: has the committed positions and reader states.
        function: builds the loader of a virtual rank. It is called whenever a share is opened.
        ranks: the number of virtual ranks.
        name: the loader's name.
        build_seed: ``function`` runs under a seed derived from this, because it is called before the groups have met.
        seed: returns the seed from which all others are derived.
        sets_dataset_epoch: False leaves ``set_epoch`` of a map-style dataset that all loaders share to the script.

    Raises:
        TypeError: ``function`` does not return a loader that can be iterated more than once.
    """

    period = EPOCH

    def __init__(
        self,
        manager: FollowedManager,
        function: LoaderFunction,
        ranks: int,
        name: str,
        build_seed: int,
        seed: Callable[[], int],
        sets_dataset_epoch: bool = True,
    ) -> None:
        self._manager, self._function, self._seed, self._loader_name = manager, function, seed, name
        self._build_seed = build_seed
        self.ranks, self._sets_dataset_epoch = ranks, sets_dataset_epoch
        self._ended = f"{NOT_DATA}{name}: epochs ended"
        """Any virtual rank can end an epoch, so that has a name of its own, which the others do not overwrite."""
        self._indexed: dict[int, _IndexRank] = {}
        self._streams: dict[int, StreamRank] = {}
        first = self._build(0)
        if isinstance(first, Iterator) or not hasattr(first, "__iter__"):
            raise TypeError(
                f"the function (rank, world_size) returned a {type(first).__name__}: it must return a loader that "
                "can be iterated in every epoch, such as a DataLoader"
            )
        # Groups whose seeds differ would repeat and omit samples. With other names they refuse each other's position.
        self.name = f"{name}: batches of each virtual rank, {_order_of(first, build_seed)}"
        self.dataset, self.batch_size = getattr(first, "dataset", None), getattr(first, "batch_size", None)
        self.is_stream = not _has_indices(first)
        self.samples = None if self.is_stream else _length_of(self.dataset)
        self._stream: Stream | None = None
        if self.is_stream:
            self._stream = Stream(manager, first, seed, lambda: self._entry.epoch, self._taken)
        self._lasts_one_epoch = getattr(first, "lasts_one_epoch", False)
        self._dealt = first if isinstance(first, Dealt) else None
        """If this is set, all shares take their batches from ``_rounds``, which reads share 0 of ``_streams``."""
        self.is_read_once = self._dealt is not None
        self._rounds = Rounds(partial(self._read_own, 0), lambda: self.committed(manager.positions))
        self._behind: int | None = None
        """How many batches the last seek on another thread had to read, if it continued an earlier one."""
        try:
            with generators_kept():
                self.batches = len(first)
        except TypeError:
            self.batches = None

    def read(self, share: int, position: int) -> Iterator[Read]:
        if self._dealt is None:
            return self._read_own(share, position)
        return self._read_part(self._dealt, share, position)

    def committed(self, positions: Mapping[str, int]) -> int:
        return max(positions.get(self.name, 0), positions.get(self._ended, 0) * self.period)

    def positions_after(self, start: int, count: int, ends_epoch: bool) -> dict[str, int]:
        epoch, positions = start // self.period, {self.name: start + count}
        if ends_epoch:
            positions[self._ended] = epoch + 1
        if self._stream and self._stream.needs_history and start == epoch * self.period and epoch:
            positions[self._length_name(epoch - 1)] = self._length(epoch - 1)
        return positions

    def batches_before(self, position: int) -> int:
        return position % self.period

    def samples_in(self, start: int, count: int) -> int:
        return count * (self.batch_size or 0)

    def keep(self, shares: Collection[int] = ()) -> None:
        if self._dealt is not None and shares:
            return
        self._rounds.close()
        for ranks in (self._streams, self._indexed):
            for share in ranks.keys() - shares:
                ranks.pop(share).close()

    def likely_share(self, own: int) -> int | None:
        return own if self.is_stream else None

    def plan_seek(self, share: int, position: int, near: int) -> Callable[[], None] | None:
        own, place = self._stream_of(0 if self.is_read_once else share), self._place(position)
        behind, before = own.behind(*place), self._behind
        # The run advances during a seek. The training thread reads the rest once that is short, or no longer shrinks.
        if behind is not None and (behind <= near or (before is not None and behind >= before)):
            return None
        self._behind = behind
        self._rounds.close()
        return own.plan_seek(*place)

    def follow(self, position: int, near: int) -> None:
        if self._dealt is None or self._rounds.is_at(position):
            return
        own, (epoch, first) = self._stream_of(0), self._place(position)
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

    def _build(self, share: int) -> Any:
        with generators_kept():
            seed_all(seed_of(self._build_seed, "build"))
            return self._function(share, self.ranks)

    def _place(self, position: int) -> tuple[int, int]:
        """Return the epoch of ``position``, and the batch of the loader that is read there."""
        epoch, done = divmod(position, self.period)
        return epoch, self._entry.batch_to_read(epoch, done)

    def _read_own(self, share: int, position: int) -> Iterator[Read]:
        (epoch, first), start = self._place(position), position % self.period
        read = self._stream_of(share).batches if self.is_stream else partial(self._by_index, share)
        batches = read(epoch, first)
        if first < start and self.batches is not None:
            batches = _at_most(self.batches - start, batches)
        return with_ends(batches, position)

    def _read_part(self, dealt: Dealt, share: int, position: int) -> Iterator[Read]:
        while (read := self._rounds.take(share, position)) is not None:
            padding = self._streams[0].first_round if read.ends_epoch else None
            yield read._replace(batch=dealt.part(read.batch, share, padding))
            if read.ends_epoch:
                return
            position = read.end

    def _stream_of(self, share: int) -> StreamRank:
        assert self._stream is not None
        if share not in self._streams:
            name = f"{self._loader_name}: {'all' if self.is_read_once else f'virtual rank {share}'} of {self.ranks}"
            self._streams[share] = StreamRank(self._stream, lambda: self._build(share), name)
        return self._streams[share]

    def _by_index(self, share: int, epoch: int, start: int) -> Iterator[Any]:
        own, entry = self._indexed.get(share), self._entry
        if own is None or not entry.epoch <= own.epoch < epoch or self._lasts_one_epoch:
            self.keep(self._indexed.keys() - {share})
            own = self._indexed[share] = _IndexRank(self._build(share), min(entry.epoch, epoch))
        loader = own.loader
        left = [] if self._sets_dataset_epoch else [*map(id, epoch_takers(self.dataset))]
        takers = [candidate for candidate in epoch_takers(loader) if id(candidate) not in left]
        # A sampler may keep a generator from epoch to epoch. Then earlier epochs are sampled too, but no data is read.
        needs_history = not forgets_epochs(loader.batch_sampler, takers) or not entry.sets_sampler_epoch
        with generators_kept():
            for sampled in range(own.epoch + 1, epoch + 1):
                if needs_history:
                    exhaust(own.undrawn)
                seed_all(seed_of(self._seed(), "order", sampled))
                for taker in takers:
                    if sampled != entry.epoch or entry.sets_sampler_epoch or taker is loader.dataset:
                        taker.set_epoch(sampled)
                if needs_history or sampled == epoch:
                    own.undrawn = _sample(
                        loader, has_workers=sampled > entry.epoch and loader.persistent_workers
                    )
        own.epoch = epoch
        return own.by_index.load_seeded(
            itertools.islice(own.undrawn, start, None), self._seed(), share, epoch, start
        )

    def _taken(self, epoch: int) -> int:
        return self._entry.batch_to_read(epoch, self._length(epoch))

    def _length_name(self, epoch: int) -> str:
        return f"{NOT_DATA}{self._loader_name}: batches of epoch {epoch}"

    def _length(self, epoch: int) -> int:
        """Return how many batches of each virtual rank the run has taken from an earlier epoch."""
        positions = self._manager.positions
        last_epoch, last = divmod(positions.get(self.name, 0), self.period)
        return positions.get(self._length_name(epoch), last if last_epoch == epoch else 0)


def _sample(loader: Any, has_workers: bool) -> Iterator[list[int]]:
    """Begin an epoch of the loader's batch sampler, as torch does. ``has_workers``: they persist from the last epoch."""
    batches = iter(loader.batch_sampler)
    if loader.generator is not None and not has_workers:
        # torch's loader draws its workers' seed here, from a generator that the sampler may share.
        torch.empty((), dtype=torch.int64).random_(generator=loader.generator)
    return lazily(map(list, batches), loader.generator)


def _at_most(count: int, batches: Iterator[Any]) -> Iterator[Any]:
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
