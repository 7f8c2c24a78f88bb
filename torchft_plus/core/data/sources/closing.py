"""Closes readers, and ends the worker processes of torch's and torchdata's loaders.

Dropping a reference is not enough. In a reference cycle, the workers live until the next garbage collection. That closes
their queues first, so they miss the order to end, and torch waits 5 s for each of them.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from types import GeneratorType
from typing import Any

from torch.utils.data import DataLoader

from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import RunsJob, job_of


def close_reader(reader: Iterator[Any] | None) -> None:
    """Close a generator of this package, unless a seek on another thread is still inside it."""
    if isinstance(reader, GeneratorType) and not reader.gi_running:
        reader.close()


@contextmanager
def one_pass(loader: Any) -> Generator[Iterator[Any]]:
    """Begin a pass over ``loader``, and end its workers afterwards, unless the loader keeps them for itself."""
    iterator = iter(loader)
    try:
        yield iterator
    finally:
        # Any other loader may have returned an iterator that the script goes on using.
        if getattr(loader.__class__, "__iter__", None) is DataLoader.__iter__ and not keeps_workers(loader):
            _shut_down(iterator)


def keeps_workers(loader: Any) -> bool:
    """Return whether ``loader`` holds workers between its passes, as a persistent or stateful one does once it is used."""
    return isinstance(loader, DataLoader) and hasattr(getattr(loader, "_iterator", None), "_shutdown_workers")  # pyright: ignore[reportUnknownArgumentType]


def stop_workers(loader: Any) -> None:
    """End the workers that ``loader`` holds. It starts new ones if it is iterated again."""
    if keeps_workers(loader):
        _shut_down(loader._iterator)
        loader._iterator = None
        if hasattr(loader, "_initial_iter_for_state_dict"):
            loader._initial_iter_for_state_dict = False


def close_with(manager: object, close: Callable[[], None]) -> None:
    """Call ``close`` when ``manager`` has left the run. A script's own ``FollowedManager`` does not announce that."""
    require(Feature.LOADERS)
    if isinstance(manager, RunsJob):
        job_of(manager).parts.add(_Closer(close))


def _shut_down(iterator: Any) -> None:
    if hasattr(iterator, "_shutdown_workers"):
        iterator._shutdown_workers()


class _Closer(StepObserver):
    stage = Stage.DATA

    def __init__(self, close: Callable[[], None]) -> None:
        self._close = close

    def close(self, wait: bool) -> None:
        self._close()
