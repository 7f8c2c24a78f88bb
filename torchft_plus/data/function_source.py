"""Reads each virtual rank's batches with the loader that the script builds for it.

The loaders run under seeds that are equal for all virtual ranks, so that a sampler or stream that shuffles with a global
generator and then takes its rank's part splits the data correctly. Only map-style batches get seeds of their own.
"""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Collection, Generator, Iterator, Mapping, Sized
from contextlib import closing, contextmanager
from typing import Any

import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, SequentialSampler

from torchft_plus.config import DEFAULT_READER_STATE_EVERY
from torchft_plus.data.by_index import IndexLoader, options_of
from torchft_plus.data.checked_reader import CheckedReader
from torchft_plus.data.closing import close_reader, keeps_workers, one_pass, stop_workers
from torchft_plus.data.committed import FollowedManager
from torchft_plus.data.entry import Entry
from torchft_plus.data.epoch_source import EpochSource, epoch_takers, set_epoch
from torchft_plus.data.private_generators import PrivateGenerators
from torchft_plus.data.seeding import generators_kept, seed_all, seed_of
from torchft_plus.data.source import Read, with_ends
from torchft_plus.manager.training.readers import ReaderState
from torchft_plus.manager.training.step_data import NOT_DATA

logger = logging.getLogger(__name__)

LoaderFunction = Callable[[int, int], Any]
"""Returns the loader that rank ``rank`` of a DDP job of ``world_size`` ranks would build."""
_END = object()


class _Share:
    """The loader of one virtual rank."""

    def __init__(self, loader: Any, first_epoch: int) -> None:
        self.loader = loader
        self.epoch = first_epoch - 1
        """The last epoch that the loader has begun."""
        self.by_index: IndexLoader | None = None
        self.checked: CheckedReader | None = None
        inner = getattr(loader, "base_dataloader", loader)  # Accelerate's wrappers have that name, and ours.
        self._unused = None if keeps_workers(inner) else inner
        """The torch loader, unless the script has already started its workers."""

    def close(self) -> None:
        """End the workers that were started for this share."""
        if self.by_index is not None:
            self.by_index.close()
        if self.checked is not None:
            self.checked.close()
            stop_workers(self._unused)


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

    period = 1 << 32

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
        self._shares: dict[int, _Share] = {}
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
        self._collator: PrivateGenerators | None = None
        """The generators of the collator of ``first``, which is never read. If they advance, the loaders share them."""
        if self.is_stream:
            self._collator = PrivateGenerators(
                collate_fn=getattr(getattr(first, "base_dataloader", first), "collate_fn", None)
            )
        self._needs_history = self.is_stream and not epoch_takers(first)
        """Nothing tells the stream its epoch, so its order may depend on how often and how far it was read."""
        self._lasts_one_epoch = getattr(first, "lasts_one_epoch", False) or (
            self.is_stream and not self._needs_history
        )
        try:
            with generators_kept():
                self.batches = len(first)
        except TypeError:
            self.batches = None

    def read(self, share: int, position: int) -> Iterator[Read]:
        epoch, start = divmod(position, self.period)
        own, entry = self._shares.get(share), self._entry
        if own is None or not entry.epoch <= own.epoch < epoch or self._lasts_one_epoch:
            self.keep(self._shares.keys() - {share})
            own = self._shares[share] = _Share(self._build(share), min(entry.epoch, epoch))
        first = entry.batch_to_read(epoch, start)
        batches = (self._stream if self.is_stream else self._by_index)(share, own, epoch, first)
        if first < start and self.batches is not None:
            batches = _at_most(self.batches - start, batches)
        return with_ends(batches, position)

    def committed(self, positions: Mapping[str, int]) -> int:
        return max(positions.get(self.name, 0), positions.get(self._ended, 0) * self.period)

    def positions_after(self, start: int, count: int, ends_epoch: bool) -> dict[str, int]:
        epoch, positions = start // self.period, {self.name: start + count}
        if ends_epoch:
            positions[self._ended] = epoch + 1
        if self._needs_history and start == epoch * self.period and epoch:
            positions[self._length_name(epoch - 1)] = self._length(epoch - 1)
        return positions

    def batches_before(self, position: int) -> int:
        return position % self.period

    def samples_in(self, start: int, count: int) -> int:
        return count * (self.batch_size or 0)

    def keep(self, shares: Collection[int] = ()) -> None:
        for share in self._shares.keys() - shares:
            self._shares.pop(share).close()

    def states(self) -> Mapping[str, ReaderState]:
        epoch, done = divmod(self.committed(self._manager.positions), self.period)
        return {
            name: ReaderState(epoch * self.period + state.position, state.json)
            for own in self._shares.values()
            if own.checked is not None and own.epoch == epoch
            for name, state in own.checked.states(self._entry.batch_to_read(epoch, done)).items()
        }

    @property
    def _entry(self) -> Entry:
        return Entry.stored(self._manager.positions, self._loader_name)

    def _build(self, share: int) -> Any:
        with generators_kept():
            seed_all(seed_of(self._build_seed, "build"))
            return self._function(share, self.ranks)

    def _by_index(self, share: int, own: _Share, epoch: int, start: int) -> Iterator[Any]:
        loader, order, entry = own.loader, list[Any](), self._entry
        left = [] if self._sets_dataset_epoch else [*map(id, epoch_takers(self.dataset))]
        takers = [candidate for candidate in epoch_takers(loader) if id(candidate) not in left]
        with generators_kept():
            # A sampler may keep a generator from epoch to epoch, so earlier epochs are sampled too. No data is read.
            for sampled in range(own.epoch + 1, epoch + 1):
                seed_all(seed_of(self._seed(), "order", sampled))
                for taker in takers:
                    if sampled != entry.epoch or entry.sets_sampler_epoch or taker is loader.dataset:
                        taker.set_epoch(sampled)
                batches = iter(loader.batch_sampler)
                if loader.generator is not None and not (sampled > entry.epoch and loader.persistent_workers):
                    # torch's loader draws its workers' seed here, from a generator that the sampler may share.
                    torch.empty((), dtype=torch.int64).random_(generator=loader.generator)
                order = [list(indices) for indices in batches]
        own.epoch = epoch
        own.by_index = own.by_index or IndexLoader(loader.dataset, options_of(loader))
        return own.by_index.load_seeded(order[start:], self._seed(), share, epoch, start)

    def _stream(self, share: int, own: _Share, epoch: int, start: int) -> Iterator[Any]:
        """Yield the batches of ``epoch`` from ``start`` on. A ``CheckedReader`` covers one epoch."""
        loader, base = own.loader, epoch * self.period
        with generators_kept():
            if self._needs_history:
                for earlier in range(own.epoch + 1, epoch):
                    # As far as the group that trained on it has read, which was one batch ahead.
                    with self._iterate(loader, earlier) as batches:
                        taken = self._entry.batch_to_read(earlier, self._length(earlier))
                        for _ in itertools.islice(batches, taken + 1):
                            pass
            own.epoch = epoch
            seed_all(seed_of(self._seed(), "order", epoch))
            set_epoch(loader, epoch)
            # A used loader's state cannot be told from that of one which has read nothing in this epoch.
            stateful = hasattr(loader, "load_state_dict") and not (self._needs_history and epoch)
            checked = own.checked = CheckedReader(
                loader,
                f"{self._loader_name}: virtual rank {share} of {self.ranks}",
                lambda kind, **fields: self._manager.events.emit(kind, **fields),
                saver=loader if stateful else None,
                epochs=1,
                note_every=1,
                state_every=DEFAULT_READER_STATE_EVERY,
                iterate=lambda position: self._iterate(loader, epoch, position),
            )
            saved = self._manager.reader_states.items()
            checked.adopt({name: (at - base, text) for name, (at, text) in saved if 0 <= at - base <= start})
            checked.seek(start)
        with closing(checked):
            while True:
                with generators_kept(), self._watching_collator():
                    read = next(checked, None)
                if read is None:
                    return
                yield read[0]

    @contextmanager
    def _watching_collator(self) -> Generator[None]:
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
            self._manager.events.emit(
                "warning",
                text=text,
                reservation="a collator's own random generator may have changed the result",
            )

    @contextmanager
    def _iterate(self, loader: Any, epoch: int, start: int = 0) -> Generator[Iterator[Any]]:
        """Begin a pass over a stream whose next batch is number ``start``. This seeds the global generators."""
        seed_all(seed_of(self._seed(), "order", epoch))

        def seeded(batches: Iterator[Any]) -> Iterator[Any]:
            for at in itertools.count(start):
                seed_all(seed_of(self._seed(), "read", epoch, at))
                if (batch := next(batches, _END)) is _END:
                    return
                yield batch

        with one_pass(loader) as batches:
            yield seeded(batches)

    def _length_name(self, epoch: int) -> str:
        return f"{NOT_DATA}{self._loader_name}: batches of epoch {epoch}"

    def _length(self, epoch: int) -> int:
        """Return how many batches of each virtual rank the run has taken from an earlier epoch."""
        positions = self._manager.positions
        last_epoch, last = divmod(positions.get(self.name, 0), self.period)
        return positions.get(self._length_name(epoch), last if last_epoch == epoch else 0)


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
