"""Batch samplers that split the data themselves, by the rank that ``torch.distributed`` reports.

The default process group covers one replica group, so such a sampler would give all groups the same batches.
"""

from __future__ import annotations

import itertools
import threading
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist
from torch.utils.data import DataLoader, IterableDataset

from torchft_plus.data.function_source import LoaderFunction
from torchft_plus.data.seeding import generators_kept
from torchft_plus.manager.settings import SettingsError
from torchft_plus.process.patching import replaced

_COMPARED_BATCHES = 8
_END = object()


def has_batch_sampler(loader: Any) -> bool:
    """Return whether the indices of ``loader`` can be listed without reading data."""
    is_map = isinstance(loader, DataLoader) and not isinstance(loader.dataset, IterableDataset)
    return is_map and loader.batch_sampler is not None


class SplitBySampler:
    """Builds the loader of a virtual rank, and checks that its sampler knows that rank.

    If two ranks get the same indices, their samplers also see their virtual ranks in ``torch.distributed``.

    Args:
        build: returns a loader that ``has_batch_sampler``.
        copy: returns a loader with a sampler of its own.
    """

    def __init__(self, build: LoaderFunction, copy: Callable[[Any], Any]) -> None:
        self._build, self._copy = build, copy
        self._chosen: LoaderFunction | None = None

    def __call__(self, rank: int, ranks: int) -> Any:
        """Return the loader of ``rank``.

        Raises:
            SettingsError: all ranks would read the same batches.
        """
        if self._chosen is None:
            ways = (self._build, self._build_as_rank)
            self._chosen = next((way for way in ways if ranks == 1 or self._splits(way, ranks)), None)
        if self._chosen is None:
            raise SettingsError(
                "the sampler of get_train_dataloader() gives every rank the same batches: pass the loader to "
                "self.accelerator.prepare(), or split it by self.args.process_index and self.args.world_size"
            )
        return self._chosen(rank, ranks)

    def _splits(self, build: LoaderFunction, ranks: int) -> bool:
        def first_batches(rank: int) -> list[list[str]]:
            with generators_kept():
                batches = itertools.islice(self._copy(build(rank, ranks)).batch_sampler, _COMPARED_BATCHES)
                return [[repr(index) for index in batch] for batch in batches]

        return first_batches(0) != first_batches(1)

    def _build_as_rank(self, rank: int, ranks: int) -> Any:
        with _as_rank(rank, ranks):
            loader = self._copy(self._build(rank, ranks))
        # DataLoader does not let this attribute be set.
        vars(loader)["batch_sampler"] = _RankedSampler(loader.batch_sampler, rank, ranks)
        return loader


class _RankedSampler:
    """Runs a batch sampler as a virtual rank."""

    def __init__(self, sampler: Any, rank: int, ranks: int) -> None:
        self._sampler, self._place = sampler, (rank, ranks)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_"):
            raise AttributeError(name)
        with _as_rank(*self._place):
            value = getattr(self._sampler, name)
        return _as_rank(*self._place)(value) if name == "set_epoch" else value

    def __len__(self) -> int:
        with _as_rank(*self._place):
            return len(self._sampler)

    def __iter__(self) -> Iterator[Any]:
        with _as_rank(*self._place):
            batches = iter(self._sampler)
        while True:
            with _as_rank(*self._place):
                batch = next(batches, _END)
            if batch is _END:
                return
            yield batch


@contextmanager
def _as_rank(rank: int, ranks: int) -> Generator[None]:
    """Make the default process group look like that of the stock job, in this thread only."""
    thread = threading.get_ident()

    def answering(real: Callable[..., Any], value: object) -> Callable[..., Any]:
        def answer(*args: Any, **kwargs: Any) -> Any:
            is_default = all(group is None for group in (*args, *kwargs.values()))
            return value if is_default and threading.get_ident() == thread else real(*args, **kwargs)

        return answer

    answers = {"is_initialized": True, "get_rank": rank, "get_world_size": ranks}
    with replaced(dist, **{name: answering(getattr(dist, name), value) for name, value in answers.items()}):
        yield
