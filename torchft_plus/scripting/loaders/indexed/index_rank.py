"""Reads the map-style loader of one virtual rank from any batch on. Only its sampler is drawn again."""

from __future__ import annotations

import itertools
from collections import deque
from collections.abc import Callable, Generator, Iterator
from contextlib import closing
from typing import Any

import torch

from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all, seed_of
from torchft_plus.scripting.loaders.checks.repeated_batches import RepeatedBatches
from torchft_plus.scripting.loaders.copies.rank_loaders import EPOCH, RankLoader, RankLoaders
from torchft_plus.scripting.loaders.indexed.by_index import IndexLoader, options_of
from torchft_plus.scripting.loaders.indexed.sampling import (
    exhaust,
    forgets_epochs,
    is_stock,
    lazily,
    one_by_one,
)
from torchft_plus.scripting.loaders.positions.entry import Entry
from torchft_plus.scripting.loaders.sources.source import Read, with_ends


class IndexRank:
    """The loader of one virtual rank, if it has a batch sampler.

    Args:
        loaders: the loaders of this process.
        source: one of them, unread.
        virtual_rank: its virtual rank.
        entry: where the run has entered the data.
        seeds_private: see ``IndexLoader``.
    """

    def __init__(
        self, loaders: RankLoaders, source: RankLoader, virtual_rank: int, entry: Entry, seeds_private: bool
    ) -> None:
        self._loaders = loaders
        self._source = source
        self._virtual_rank = virtual_rank
        self._entry = entry
        self._seeds_private = seeds_private
        self._epoch = entry.epoch - 1
        """The last epoch that the loader has begun."""
        self._undrawn: Iterator[list[int]] = iter(())
        """The batches that the sampler has yet to give in that epoch."""
        self._options = options_of(source.given)
        self._by_index = IndexLoader(source.given.dataset, self._options, seeds_private)

    def can_read(self, epoch: int, entry: Entry) -> bool:
        """Return whether the sampler can still give the order of ``epoch``."""
        return entry == self._entry and (self._epoch < epoch or not self._needs_history())

    def read(
        self, epoch: int, start: int, stop: int | None, seed: int, repeated: RepeatedBatches
    ) -> Generator[Read]:
        """Yield the batches of ``epoch`` from number ``start`` on. The ``end`` of each is its number plus 1."""
        loaders = self._loaders
        with closing(self._reads(epoch, start, stop, seed, repeated)) as reads:
            while True:
                with loaders.using(self._virtual_rank):
                    loaders.changes.assign_positions(epoch * EPOCH)
                    read = next(reads, None)
                if read is None:
                    return
                loaders.check_split(self._virtual_rank)
                yield read

    def first_batch(self, seed: int) -> list[Any]:
        """Return the first batch of the first epoch, or nothing if there is none."""
        with generators_kept():
            self._begin(0, 0, seed, None)
        return [self.load(indices, seed, 0) for indices in itertools.islice(self._undrawn, 1)]

    def load(self, indices: list[int], seed: int, number: int) -> Any:
        """Load one batch of the last epoch again, without disturbing a running pass."""
        loader = IndexLoader(self._source.given.dataset, self._options, self._seeds_private)
        with closing(loader), self._loaders.using(self._virtual_rank):
            return loader.load_one(indices, seed, self._virtual_rank, self._epoch, number)

    def close(self) -> None:
        """End the workers that were started for this rank."""
        self._by_index.close()

    def _reads(
        self, epoch: int, start: int, stop: int | None, seed: int, repeated: RepeatedBatches
    ) -> Generator[Read]:
        virtual_rank = self._virtual_rank
        given = self._source.given
        is_undisturbed = (
            not start and epoch == self._epoch + 1 and (self._source.is_own or epoch > self._entry.epoch)
        )
        first = start if is_undisturbed else repeated.number_to_compare(virtual_rank, epoch, start)
        if first < start:
            self._source.compared_to = epoch * EPOCH + first + 1
        with generators_kept():
            self._begin(epoch, first, seed, repeated)
        batches = self._undrawn
        if not is_undisturbed and (compared := list(itertools.islice(batches, 1))):
            repeated.compare(virtual_rank, epoch, first, compared[0], self._by_index.has_workers)
            batches = itertools.chain(compared, batches)
        batches = itertools.islice(batches, start - first, None if stop is None else stop - first)
        if options_of(given) != self._options:  # For example, the script has replaced the collator.
            self._by_index.close()
            self._options = options_of(given)
            self._by_index = IndexLoader(given.dataset, self._options, self._seeds_private)

        # The end of the epoch shows in the next batch if the stock loop loads that too, and otherwise in its indices.
        reads_ahead = self._loaders.builder.reads_ahead(given)
        plans = (Read(indices, 0, False) for indices in batches) if reads_ahead else with_ends(batches, start)
        pending = deque[Read]()
        loaded = self._by_index.load_seeded(_noting(plans, pending.append), seed, virtual_rank, epoch, start)
        with closing(loaded):
            reads = (
                with_ends(loaded, start)
                if reads_ahead
                else (pending[0]._replace(batch=one) for one in loaded)
            )
            for read in reads:
                indices = pending.popleft().batch
                if repeated.is_due(read.end - 1):
                    repeated.loaded(virtual_rank, epoch, read.end - 1, indices, read.batch)
                yield read

    def _needs_history(self) -> bool:
        """A sampler may keep a generator from epoch to epoch. Then earlier epochs are sampled too, but no data is read."""
        given = self._source.given
        takers = self._loaders.builder.epoch_takers(given, self._loaders.is_older_run())
        return not forgets_epochs(given.batch_sampler, takers) or not self._entry.sets_sampler_epoch

    def _begin(self, epoch: int, start: int, seed: int, repeated: RepeatedBatches | None) -> None:
        """Bring the sampler to batch ``start`` of ``epoch``. This seeds the global generators."""
        loaders = self._loaders
        given = self._source.given
        entry = self._entry
        needs_history = self._needs_history()
        for sampled in range(min(self._epoch + 1, epoch), epoch + 1):
            if needs_history:
                exhaust(self._undrawn)
            self._source.follow(sampled * EPOCH)
            seed_all(seed_of(seed, "order", sampled))
            takers = loaders.takers(given)
            if sampled == entry.epoch and not entry.sets_sampler_epoch:
                takers = [taker for taker in takers if taker is given.dataset]
            if sampled == self._epoch and self._source.is_own:
                # Accelerate's sampler advances its own epoch at the end of a pass.
                loaders.forget_told(taker for taker in takers if taker is not given.dataset)
            if sampled == epoch or self._source.is_own:
                loaders.tell_epoch(takers, sampled)
            else:
                for taker in loaders.unshared(takers):
                    taker.set_epoch(loaders.told_epochs.get(sampled, sampled))
            if sampled == epoch:
                drawn = self._sample(epoch)
                exhaust(itertools.islice(drawn, start))
                self._undrawn = drawn if is_stock(given.batch_sampler) else one_by_one(drawn)
            elif needs_history and repeated is not None:
                for number, indices in enumerate(self._sample(sampled)):
                    repeated.sampled(self._virtual_rank, sampled, number, indices)
        self._epoch = epoch

    def _sample(self, epoch: int) -> Iterator[list[int]]:
        """Begin an epoch of the batch sampler as torch does."""
        given = self._source.given
        batches = map(list[int], given.batch_sampler)
        starts_workers = not (epoch > self._entry.epoch and given.persistent_workers)
        if given.generator is not None and starts_workers:
            # torch's loader draws its workers' seed here, from a generator that the sampler may share.
            torch.empty((), dtype=torch.int64).random_(generator=given.generator)
        if given.num_workers and starts_workers and not self._loaders.is_older_run():
            batches = map(list[int], given.batch_sampler)  # With workers, torch begins the sampler twice.
        if is_stock(given.batch_sampler):
            batches = lazily(batches, given.generator)
        return self._following(batches, epoch)

    def _following(self, batches: Iterator[list[int]], epoch: int) -> Iterator[list[int]]:
        for position in itertools.count(epoch * EPOCH):
            self._source.before_batch(position)
            if (indices := next(batches, None)) is None:
                return
            yield indices


def _noting(plans: Iterator[Read], note: Callable[[Read], None]) -> Iterator[list[int]]:
    for plan in plans:
        note(plan)
        yield plan.batch
