"""Loads given batches of a map-style dataset with torch's ``DataLoader``."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import closing
from typing import Any

import torch
from torch.utils.data import DataLoader, get_worker_info

from torchft_plus.core.data.randomness.seeding import generators_kept, seed_all, seed_of
from torchft_plus.core.data.sources.closing import one_pass, stop_workers
from torchft_plus.core.data.sources.held import held, may_reuse_memory
from torchft_plus.scripting.loaders.randomness.private_generators import PrivateGenerators

_OPTIONS = (
    "num_workers",
    "collate_fn",
    "pin_memory",
    "timeout",
    "worker_init_fn",
    "multiprocessing_context",
    "prefetch_factor",
    "persistent_workers",
)
_END = object()
_MAX_RELOADS = 4
"""Each load of a batch can reveal further generators, because the numbers of those already seeded choose other code."""


def options_of(loader: DataLoader[Any]) -> dict[str, Any]:
    """Return the arguments of ``loader`` that do not choose its samples."""
    return {option: getattr(loader, option) for option in _OPTIONS}


class IndexLoader:
    """One ``DataLoader`` that is reused for different batches, so that persistent workers stay alive.

    With ``seeds_private``, ``load_seeded`` also seeds the generators that the dataset and the collator keep.
    """

    def __init__(self, dataset: Any, options: Mapping[str, Any], seeds_private: bool = False) -> None:
        self._batches = _Batches()
        # torch's loader draws a seed for its workers. Keep that draw off the default generator, which the model uses.
        self._generator = torch.Generator()
        named: dict[str, Any] = {"generator": self._generator, **options, "batch_sampler": self._batches}
        self._loader: Any = DataLoader(dataset, **named)
        self.has_workers = bool(self._loader.num_workers)
        self._copies = may_reuse_memory(self._loader)
        self._seeder = _Seeder(self._loader) if seeds_private else None

    def load(self, batches: Iterable[list[int]], worker_seed: int) -> Generator[Any]:
        """Load ``batches``, which are lists of indices. Random augmentation depends on what was loaded before."""
        self._batches.given = batches
        self._generator.manual_seed(worker_seed)
        with one_pass(self._loader) as loaded:
            yield from map(held, loaded) if self._copies else loaded

    def load_seeded(
        self, batches: Iterable[list[int]], seed: int, virtual_rank: int, epoch: int, start: int
    ) -> Generator[Any]:
        """Load each list of indices under a seed of its own. The global generators are left as they were.

        Args:
            batches: the batches of an epoch, from number ``start`` on.
            seed, virtual_rank, epoch: the seeds of the batches and of the workers are derived from these.
            start: see ``batches``.
        """
        if (seeder := self._seeder) is not None:
            seeder.generators.forget()
        workers = self._loader.num_workers  # The loader keeps seeded(), which must not refer back to it.
        # torch deals the batches from worker 0 on. Copies of the first one move each to the worker that it would have had.
        copies = start % workers if workers else 0

        def seeded() -> Iterator[list[int]]:
            for at, indices in enumerate(batches, start):
                own = seed_of(seed, "load", virtual_rank, epoch, at)
                for _ in range(1 + copies * (at == start)):
                    yield _SeedsWorker(indices, own) if workers else _seed(seeder, indices, own)

        # Persistent workers keep their seeds, so those must not depend on the epoch in which they start.
        worker_seed = seed_of(seed, "workers", virtual_rank, 0 if self._loader.persistent_workers else epoch)
        with closing(self.load(seeded(), worker_seed)) as loaded:
            wanted = itertools.islice(loaded, copies, None)
            while True:
                with generators_kept():
                    batch = next(wanted, _END)
                if batch is _END:
                    return
                yield batch

    def load_one(self, indices: list[int], seed: int, virtual_rank: int, epoch: int, number: int) -> Any:
        """Load one batch as ``load_seeded`` does."""
        with closing(self.load_seeded([indices], seed, virtual_rank, epoch, number)) as loaded:
            return next(loaded)

    def close(self) -> None:
        """End the persistent workers. Others end when the result of ``load`` is closed."""
        stop_workers(self._loader)


class _Batches:
    """The ``batch_sampler``. It stays in this process even if the loader has workers."""

    given: Iterable[list[int]] = ()

    def __iter__(self) -> Iterator[list[int]]:
        return iter(self.given)


class _SeedsWorker(list[int]):
    """Indices that seed the worker which unpickles them, just before it loads them. The dataset needs no wrapper."""

    def __init__(self, indices: list[int], seed: int) -> None:
        super().__init__(indices)
        self._seed = seed

    def __reduce__(self) -> tuple[Any, ...]:
        return _seed_for, (list(self), self._seed)


class _Seeder:
    """Seeds all generators while a batch is loaded. It wraps the ``collate_fn`` and ``worker_init_fn`` of ``loader``."""

    of_worker: _Seeder | None = None
    """The copy in this process, if that is a worker."""

    def __init__(self, loader: Any) -> None:
        self._dataset = loader.dataset
        self._collate: Callable[[Any], Any] = loader.collate_fn
        self._start: Callable[[int], object] | None = loader.worker_init_fn
        self.generators = PrivateGenerators(dataset=self._dataset, collate_fn=self._collate)
        self._indices: list[int] = []
        self._seed = 0
        loader.collate_fn = self.collate
        loader.worker_init_fn = self.start_worker

    def start_worker(self, worker: int) -> None:
        """Run the script's ``worker_init_fn``, which may create generators."""
        info = get_worker_info()
        assert info is not None
        _Seeder.of_worker = self
        self._dataset = info.dataset
        self.generators = PrivateGenerators(dataset=self._dataset, collate_fn=self._collate)
        if self._start is not None:
            self._start(worker)

    def begin(self, indices: list[int], seed: int) -> list[int]:
        """Seed for the batch that torch loads next, and return ``indices``."""
        self._indices = indices
        self._seed = seed
        seed_all(seed)
        self.generators.begin(seed)
        return indices

    def collate(self, samples: Any) -> Any:
        """Return the batch. It is loaded again if it has drawn from a generator that was not seeded."""
        batch = self._collate(samples)
        for _ in range(_MAX_RELOADS):
            if not self.generators.end():
                return batch
            indices = self.begin(self._indices, self._seed)
            get_all = getattr(self._dataset, "__getitems__", None)
            batch = self._collate(
                get_all(indices) if get_all else [self._dataset[index] for index in indices]
            )
        self.generators.end()
        return batch


def _seed_for(indices: list[int], seed: int) -> list[int]:
    return _seed(_Seeder.of_worker, indices, seed)


def _seed(seeder: _Seeder | None, indices: list[int], seed: int) -> list[int]:
    if seeder is not None:
        return seeder.begin(indices, seed)
    seed_all(seed)
    return indices
