"""Sources whose virtual ranks all have one position and end an epoch together."""

from __future__ import annotations

import itertools
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Generator, Iterator, Mapping
from contextlib import AbstractContextManager, closing, nullcontext
from dataclasses import dataclass, field
from typing import Any

import torch
import xxhash
from torch.utils.data import (
    BatchSampler,
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SequentialSampler,
)

from torchft_plus.core.data.checks.reservations import DataReservations
from torchft_plus.core.data.copies.changes import ScriptChanges
from torchft_plus.core.data.copies.identity import Identity
from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all
from torchft_plus.core.data.sources.closing import close_reader
from torchft_plus.core.data.sources.opening import Openings
from torchft_plus.core.manager.job.differences import Differences
from torchft_plus.core.manager.training.readers import ReaderState
from torchft_plus.core.process.object_graph import walk
from torchft_plus.scripting.loaders.checks.repeated_batches import RepeatedBatches
from torchft_plus.scripting.loaders.indexed.by_index import IndexLoader, options_of
from torchft_plus.scripting.loaders.indexed.sampling import Order
from torchft_plus.scripting.loaders.positions.epoch_plan import EpochPlan
from torchft_plus.scripting.loaders.positions.place import rank_in_group
from torchft_plus.scripting.loaders.sources.source import Read

USE_FUNCTION = "pass a function (rank, world_size) -> loader to prepare(), or use CommittedStream"
ALL_GROUPS = "all groups"
"""Follows the loader's name in the name of a ``SplitSource``'s position."""


class EpochSource(ABC):
    """A ``Source`` for ``ranks`` virtual ranks. A position is ``epoch * period + offset``."""

    name: str
    """The name of the committed position."""
    ranks: int
    period: int
    batches: int | None
    """Batches of one virtual rank in an epoch, or None if that is unknown."""
    samples: int | None
    """The length of the data when the source was made, or None if that is unknown."""
    dataset: Any
    batch_size: int | None
    reservations: DataReservations
    repeated: RepeatedBatches
    changes: ScriptChanges | None
    """What the script does to its own loader. None if nothing needs that."""
    told_epochs: dict[int, int]
    """By epoch, the number that the script has passed to ``set_epoch``, if that was another."""
    is_stream = False
    """Opening a virtual rank may have to read all that comes before the position."""
    is_read_once = False
    """All virtual ranks take their batches from one reader."""
    reads_ahead_as_stock = False
    """An open reader already has its next batch, as in the stock job. No later change of the script's reaches that."""

    @abstractmethod
    def read(self, virtual_rank: int, position: int) -> Iterator[Read]:
        """See ``Source``."""

    @abstractmethod
    def committed(self, positions: Mapping[str, int]) -> int:
        """Return the position that ``Manager.positions`` holds."""

    @abstractmethod
    def positions_after(self, start: int, count: int, ends_epoch: bool) -> dict[str, int]:
        """Return what to commit for a step that takes ``count`` batches from ``start`` on, or the rest of the epoch."""

    @abstractmethod
    def batches_before(self, position: int) -> int:
        """Return the number of batches of one virtual rank between the start of the epoch and ``position``."""

    @abstractmethod
    def samples_in(self, start: int, count: int) -> int:
        """Return the samples of one virtual rank in ``count`` batches from ``start`` on, or 0 if that is unknown."""

    @abstractmethod
    def keep(self, virtual_ranks: Collection[int] = ()) -> None:
        """Close the loaders of all virtual ranks but ``virtual_ranks``."""

    def close(self) -> None:
        """Close all loaders, also one that ``keep`` leaves open because it is the script's own."""
        self.keep()

    def first_batch(self, virtual_rank: int) -> list[Any]:
        """Return the first batch of ``virtual_rank``, if it has one. This may change the epoch of a map-style dataset."""
        reads = self.read(virtual_rank, 0)
        try:
            return [read.batch for read in itertools.islice(reads, 1)]
        finally:
            close_reader(reads)

    def step_committed(self, has_contributed: bool) -> None:
        """Call after each committed step."""
        if has_contributed:
            self.reservations.contributed()

    def rounds_of_step(self) -> list[Any]:
        """If ``is_read_once``, return what was read for all virtual ranks in the running step."""
        return []

    def follow_other_groups(self) -> None:
        """If ``is_read_once``, read again as the other groups do, where that is possible."""
        return

    def readable(self, position: int) -> int:
        """Return ``position``, or the start of the next epoch if no batch is left in this one."""
        return position

    def likely_rank(self, own: int) -> int | None:
        """Return the virtual rank that a group without work should have open, if any. ``own`` is the one that it began with."""
        return None

    def plan_seek(self, virtual_rank: int, position: int, near: int) -> Callable[[], None] | None:
        """Return a function that opens ``virtual_rank`` on another thread, unless it is ``near`` to ``position``, in batches."""
        return None

    def follow(self, position: int, near: int) -> None:
        """In a group without work, advance what all virtual ranks read from, if it is within ``near`` batches of ``position``."""
        return

    def cost_of_failures(self) -> str:
        """Return a warning if opening a virtual rank takes longer as the run gets older, or else an empty string."""
        return ""

    def states(self) -> Mapping[str, ReaderState]:
        """See ``Reader``."""
        return {}


@dataclass(frozen=True)
class Split:
    """A map-style dataset, and how to split it as ``DistributedSampler`` does. ``EpochDataLoader`` explains the fields."""

    dataset: Any
    batch_size: int = 1
    shuffle: bool = True
    seed: int = 0
    drop_last: bool = False
    pad: bool = True
    sampler: Any = None
    options: Mapping[str, Any] = field(default_factory=dict[str, Any])

    def __post_init__(self) -> None:
        if self.batch_size < 1:
            raise ValueError(f"batch_size is {self.batch_size}: it must be at least 1")
        if isinstance(self.dataset, IterableDataset) or {"batch_sampler", "in_order"} & self.options.keys():
            raise TypeError(
                f"it is unknown how an iterable dataset or a batch_sampler splits the data by rank: {USE_FUNCTION}"
            )
        if hasattr(self.sampler, "num_replicas"):
            raise TypeError(
                f"sampler is a {type(self.sampler).__name__}, which splits the data by rank in an unknown way: pass a "
                f"sampler of the whole dataset, or {USE_FUNCTION}"
            )


def split_of(loader: DataLoader[Any]) -> tuple[Split, dict[str, int]]:
    """Return the settings of a torch ``DataLoader``, and ``rank`` and ``ranks`` if its sampler names them.

    Raises:
        TypeError: ``loader`` has an iterable dataset, its own ``batch_sampler`` or ``__iter__``, or no batch size.
    """
    if type(loader.batch_sampler) is not BatchSampler or type(loader).__iter__ is not DataLoader.__iter__:
        raise TypeError(
            f"this {type(loader).__name__} has no batch_size, or its own batch_sampler or __iter__: {USE_FUNCTION}"
        )
    batches: Any = loader.batch_sampler
    dataset: Any = loader.dataset
    sampler = batches.sampler
    place = dict[str, int]()
    taken: dict[str, Any] = {"batch_size": batches.batch_size, "drop_last": batches.drop_last}
    if getattr(type(sampler), "__iter__", None) is DistributedSampler.__iter__:
        taken |= {"shuffle": sampler.shuffle, "seed": sampler.seed, "pad": not sampler.drop_last}
        # With tensor parallelism the script has named the data-parallel ranks of its group.
        if sampler.num_replicas < rank_in_group(None, None)[1] and not hasattr(sampler, "global_rank"):
            place = {"rank": sampler.rank, "ranks": sampler.num_replicas}
    elif type(sampler) is SequentialSampler and len(sampler) == len(dataset):
        taken["shuffle"] = False
    elif type(sampler) is not RandomSampler or sampler.replacement or len(sampler) != len(dataset):
        taken["sampler"] = sampler
    return Split(dataset=dataset, options=options_of(loader), **taken), place


@dataclass(frozen=True, slots=True)
class Reading:
    """How one process reads the data."""

    home: int = 0
    """The virtual rank that this process plays while nothing has failed."""
    shows_identity: bool = True
    """False if a virtual rank is not a rank of the stock job, as with tensor parallelism."""
    seeds_streams: bool = False
    """The global generators are seeded for each batch of a stream too."""
    seeds_private: bool = False
    """See ``IndexLoader``."""
    carries_changes: bool = False
    """See ``CarriedChanges``."""
    openings: Openings = field(default_factory=Openings)


class SplitSource(EpochSource):
    """Reads a ``Split``. Its position counts samples, as ``EpochPlan`` explains.

    Args:
        split: the data.
        ranks: the number of virtual ranks.
        name: the loader's name.
        seed: returns the seed from which those of the batches and the workers are derived.
        seeds_batches: False lets the global generators run on.
        sets_dataset_epoch: returns whether to call the dataset's ``set_epoch``, unless the script does.
        reading: how this process reads.
        differences: takes what is found about the data.

    Raises:
        ValueError: an epoch has no batch.
    """

    def __init__(
        self,
        split: Split,
        ranks: int,
        name: str,
        seed: Callable[[], int],
        seeds_batches: bool,
        sets_dataset_epoch: Callable[[], bool],
        reading: Reading,
        differences: Differences,
    ) -> None:
        samples = len(split.dataset if split.sampler is None else split.sampler)
        self._split = split
        self._seed = seed
        self._sets_dataset_epoch = sets_dataset_epoch
        self._seeds_batches = seeds_batches
        self._plan = EpochPlan(samples, ranks, split.batch_size, split.drop_last, split.pad)
        if not samples or not self._plan.batches_left(0):
            raise ValueError(
                f"{samples} samples give no batch of {split.batch_size} on each of {ranks} ranks: use more data, "
                "a smaller batch_size, or drop_last=False"
            )
        order = f"seed {split.seed}" if split.shuffle or split.sampler is not None else "in order"
        self.name = f"{name}: {ALL_GROUPS}, {samples} samples, {order}"
        self.ranks, self.period, self.batches = ranks, samples, self._plan.batches_left(0)
        self.samples = samples
        self.dataset, self.batch_size = split.dataset, split.batch_size
        self._loaders: dict[int, IndexLoader] = {}
        self._ordered: tuple[int, torch.Tensor | Order] | None = None
        """The epoch that was opened last, and its order."""
        self._reading = reading
        self.told_epochs = {}
        self._reached = {reading.home: 0}
        """By virtual rank, the position up to which this process has read without a gap."""
        self._told_epoch: int | None = None
        parts = {"dataset": split.dataset, "collate_fn": split.options.get("collate_fn")}
        self.changes = (
            ScriptChanges(parts, ()) if reading.carries_changes or epoch_takers(split.dataset) else None
        )
        self._unrecorded = self.changes or nullcontext()
        self.reservations = DataReservations(lambda: differences, split.dataset)
        self.repeated = RepeatedBatches(self.reservations, self._load_again)
        IndexLoader(split.dataset, split.options)  # This checks the options.

    def read(self, virtual_rank: int, position: int) -> Iterator[Read]:
        return self._read(virtual_rank, position, compares=self._seeds_batches)

    def first_batch(self, virtual_rank: int) -> list[Any]:
        with closing(self._read(virtual_rank, 0, compares=False)) as reads:
            return [next(reads).batch]

    def _read(self, virtual_rank: int, position: int, compares: bool) -> Generator[Read]:
        split = self._split
        plan = self._plan
        epoch = position // self.period
        if virtual_rank not in self._loaders:
            self._loaders[virtual_rank] = IndexLoader(
                split.dataset, split.options, self._reading.seeds_private
            )
        loader = self._loaders[virtual_rank]
        identity = self._identity(virtual_rank)
        with identity:
            self._tell_epoch(self.told_epochs.get(epoch, epoch))
        order = self._order(epoch)
        start = self.batches_before(position)
        if compares and self._reached.get(virtual_rank) != position:
            number = self.repeated.number_to_compare(virtual_rank, epoch, start)
            earlier = position - (start - number) * self.ranks * split.batch_size
            self.repeated.compare(
                virtual_rank,
                epoch,
                number,
                next(plan.batches(order, earlier, virtual_rank)),
                loader.has_workers,
            )
        batches, indices = itertools.tee(plan.batches(order, position, virtual_rank))
        if self._seeds_batches:
            loaded = loader.load_seeded(batches, self._seed(), virtual_rank, epoch, start)
        else:
            loaded = loader.load(
                batches, xxhash.xxh3_64_intdigest(f"{self._seed()} {position} {virtual_rank}".encode())
            )
        with closing(loaded):
            for number, chosen in enumerate(indices, start):
                with identity, self._unrecorded:
                    batch = next(loaded)
                position = self._reached[virtual_rank] = plan.after_batch(position)
                if compares and self.repeated.is_due(number):
                    self.repeated.loaded(virtual_rank, epoch, number, chosen, batch)
                yield Read(batch, position, position % self.period == 0)

    def _identity(self, virtual_rank: int) -> AbstractContextManager[object]:
        return Identity(virtual_rank, self.ranks) if self._reading.shows_identity else nullcontext()

    def _tell_epoch(self, epoch: int) -> None:
        if self.changes is None or epoch == self._told_epoch or not self._sets_dataset_epoch():
            return
        self._told_epoch = epoch
        with self.changes:
            if not any(map(self.changes.tells_epoch, epoch_takers(self.dataset))):
                set_epoch(self.dataset, epoch)

    def _load_again(self, virtual_rank: int, number: int, indices: list[Any]) -> Any:
        assert self._ordered is not None
        loader = IndexLoader(self.dataset, self._split.options, self._reading.seeds_private)
        with closing(loader), self._identity(virtual_rank), self._unrecorded:
            return loader.load_one(indices, self._seed(), virtual_rank, self._ordered[0], number)

    def committed(self, positions: Mapping[str, int]) -> int:
        return positions.get(self.name, 0)

    def positions_after(self, start: int, count: int, ends_epoch: bool) -> dict[str, int]:
        for _ in range(min(count, self._plan.batches_left(start))):
            start = self._plan.after_batch(start)
        return {self.name: start}

    def batches_before(self, position: int) -> int:
        return self._plan.batches_left(0) - self._plan.batches_left(position)

    def samples_in(self, start: int, count: int) -> int:
        batches = min(count, self._plan.batches_left(start))
        return min(batches * self._plan.batch_size, self._plan.samples_left(start))

    def keep(self, virtual_ranks: Collection[int] = ()) -> None:
        for virtual_rank in self._loaders.keys() - virtual_ranks:
            self._loaders.pop(virtual_rank).close()
        if not virtual_ranks:
            self._ordered = None

    def readable(self, position: int) -> int:
        return self._plan.first_readable(position)

    def _order(self, epoch: int) -> torch.Tensor | Order:
        """Return the indices of ``epoch``, drawn so that they are the same in every process."""
        before, order = self._ordered or (-1, torch.empty(0))
        if before > epoch and isinstance(order, Order):
            order.finish()  # Other virtual ranks still read it, and the sampler is about to change.
        if before != epoch:
            order = self._draw_order(self.told_epochs.get(epoch, epoch))
            self._ordered = epoch, order
        return order

    def _draw_order(self, epoch: int) -> torch.Tensor | Order:
        sampler = self._split.sampler
        seed = self._split.seed + epoch
        if sampler is None and self._split.shuffle:
            return torch.randperm(self.period, generator=torch.Generator().manual_seed(seed))
        if sampler is None:
            return torch.arange(self.period)
        set_epoch(sampler, epoch)
        if isinstance(generator := getattr(sampler, "generator", None), torch.Generator):
            generator.manual_seed(seed)
        with generators_kept():
            seed_all(seed)
            return Order(sampler, self.period, epoch)


def set_epoch(part: Any, epoch: int) -> None:
    """Call ``set_epoch`` on all of ``epoch_takers(part)``."""
    for taker in epoch_takers(part):
        taker.set_epoch(epoch)


def epoch_takers(part: Any) -> list[Any]:
    """Return those of a loader, its samplers and its dataset that have ``set_epoch``, outermost first."""
    parts = walk(
        [part], lambda outer: [getattr(outer, name, None) for name in ("batch_sampler", "sampler", "dataset")]
    )
    return [candidate for candidate in parts if callable(getattr(candidate, "set_epoch", None))]
