"""Makes a state that was loaded into a Hugging Face ``IterableDataset`` apply to one pass only.

Before datasets 5.3, such a dataset starts *every* pass at the loaded state until its own epoch changes.
Calling its ``set_epoch`` does not help, because that reorders the shards of a dataset that the script reads in a fixed order.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any, cast

from torch.utils.data import DataLoader, Dataset

from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.process.object_graph import FrozenDict, walk

_MAX_DEPTH = 6
_MAX_ITEMS = 1024


class HuggingFaceStreams:
    """The Hugging Face streams inside ``loader``: the loader itself, its dataset, or attributes of these."""

    def __init__(self, loader: Any) -> None:
        self._loader = loader
        kind = getattr(sys.modules.get("datasets"), "IterableDataset", None)
        self._streams = [] if kind is None else _find(loader, kind)
        self._can_be_exact = bool(self._streams) and require(Feature.HF_STREAMS)
        self._first_epochs = [stream.epoch for stream in self._streams]
        self._unread: list[tuple[Any, object]] = []
        """Streams that have not started from the loaded state yet, each with its previous state."""

    def make_exact(self) -> None:
        """Make the states of the streams cover their shuffle buffers. Call before the first pass."""
        if self._can_be_exact:
            from torchft_plus.core.data.streams.exact_shuffle import make_exact  # It imports datasets.

            for stream in self._streams:
                make_exact(stream)

    def rewind(self) -> None:
        """Put the streams back to their first epoch, before any state is loaded."""
        for stream, epoch in zip(self._streams, self._first_epochs, strict=True):
            stream.set_epoch(epoch)
            _clear_loaded_state(stream)
        self._unread = []

    def state_loaded(self) -> None:
        """Note that the loader was given a state from the middle of its data."""
        loader = self._loader
        if not getattr(loader, "num_workers", 0):
            self._unread = [(stream, stream.state_dict()) for stream in self._streams]
        elif self._streams and not isinstance(loader.worker_init_fn, _InWorker):
            loader.worker_init_fn = _InWorker(loader.worker_init_fn)

    def batch_read(self) -> None:
        """Clear the loaded state of streams that have started, since a dataset may loop over them by itself."""
        unread = self._unread
        self._unread = []
        for stream, before in unread:
            if stream.state_dict() == before:
                self._unread.append((stream, before))
            else:
                _clear_loaded_state(stream)

    def epoch_ended(self) -> None:
        """Clear the loaded state of the remaining streams."""
        unread = self._unread
        self._unread = []
        for stream, _ in unread:
            _clear_loaded_state(stream)


class _InWorker:
    """A ``worker_init_fn`` that clears the loaded state in a worker, whose streams the main process cannot reach."""

    def __init__(self, stock: Callable[[int], object] | None) -> None:
        self._stock = stock

    def __call__(self, worker: int) -> None:
        kind = sys.modules["datasets"].IterableDataset
        iterate = kind.__iter__

        def iterate_and_clear(stream: Any) -> Iterator[Any]:
            rows = iterate(stream)
            first = list(itertools.islice(rows, 1))
            _clear_loaded_state(stream)
            yield from itertools.chain(first, rows)

        kind.__iter__ = iterate_and_clear
        if self._stock is not None:
            self._stock(worker)


def _clear_loaded_state(stream: Any) -> None:
    # ``load_state_dict`` takes no empty state from datasets 5.3 on.
    stream._starting_state_dict = None


def _find(loader: object, kind: type) -> list[Any]:
    near = walk([loader], lambda part: () if isinstance(part, kind) else _parts(part), levels=_MAX_DEPTH)
    return [part for part in near if isinstance(part, kind)]


def _parts(value: object) -> Iterable[object]:
    if isinstance(value, dict | FrozenDict):
        value = list(cast("dict[object, object]", value).values())
    if isinstance(value, list | tuple):
        return cast("list[object]", value)[:_MAX_ITEMS]
    if isinstance(value, Dataset | DataLoader) or hasattr(type(value), "state_dict"):
        return list(getattr(cast("object", value), "__dict__", {}).values())
    return ()
