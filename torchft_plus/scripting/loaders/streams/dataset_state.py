"""Gives a plain ``DataLoader`` the state of its stream, also if the stream runs in workers."""

from __future__ import annotations

import copy
import inspect
import itertools
import logging
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from torch.utils.data import DataLoader, IterableDataset, get_worker_info

from torchft_plus.core.data.sources.closing import close_reader, one_pass, stop_workers
from torchft_plus.core.data.streams.reader_state import from_json, to_json
from torchft_plus.core.manager.training.readers import MAX_STATE_BYTES

logger = logging.getLogger(__name__)


def with_state(loader: Any) -> Any:
    """Return a ``StreamLoader`` for a plain ``DataLoader`` whose stream has a state. Return any other loader as it is."""
    is_plain = isinstance(loader, DataLoader) and type(loader).__iter__ is DataLoader.__iter__  # pyright: ignore[reportUnknownMemberType, reportUnknownArgumentType]
    given: Any = loader
    if not is_plain or has_state(given) or not getattr(given, "in_order", True):
        return given
    return (
        StreamLoader(given)
        if isinstance(given.dataset, IterableDataset) and has_state(given.dataset)
        else given
    )


def has_state(owner: object) -> bool:
    """Return whether ``owner`` has the two methods of a state. Some libraries' ``state_dict`` needs arguments."""
    try:
        inspect.signature(getattr(owner, "state_dict", None)).bind()  # pyright: ignore[reportArgumentType]
    except (TypeError, ValueError):
        return False
    return hasattr(owner, "load_state_dict")


class StreamLoader:
    """Yields the batches of ``loader``. A state applies to the next pass, and must be loaded before the first.

    torch takes a batch from each worker in turn, beginning with worker 0. So the state consists of the workers' states when a
    round has begun, and the number of batches since. If the stream's ``state_dict`` fails, a restored loader starts
    from the beginning. ``CheckedReader`` notices the wrong batches, and reads the epoch again.
    """

    def __init__(self, loader: DataLoader[Any]) -> None:
        self.base_dataloader: Any = copy.copy(loader)
        self.dataset: Any = loader.dataset
        self.batch_size, self.num_workers = loader.batch_size, loader.num_workers
        self.worker_init_fn: Callable[[int], object] | None = loader.worker_init_fn
        self._loaded: Mapping[str, Any] = {}
        """The state until the next batch is yielded."""
        self._round: list[str | None] = []
        """Each worker's state, as JSON, before the running round. Empty until a batch is yielded."""
        self._since_round = 0
        self._running: Generator[Any] | None = None
        self._encode = _Encoder()
        self.base_dataloader._iterator = None
        if self.num_workers:
            self.base_dataloader.collate_fn = _AddsState(loader.collate_fn)

    def __len__(self) -> int:
        return len(self.base_dataloader)

    def __iter__(self) -> Iterator[Any]:
        close_reader(self._running)
        self._running = self._pass()
        next(self._running)  # As in torch's loader, this draws the workers' seed and starts them.
        return self._running

    def state_dict(self) -> dict[str, Any]:
        """Return the state after the batch that was yielded last."""
        if not self._round:
            return dict(self._loaded)
        texts = self._round if self.num_workers else [self._encode(self.dataset)]
        return {"streams": [text and from_json(text) for text in texts], "batches": self._since_round}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from the result of ``state_dict``. A state of another number of workers is ignored."""
        if len(state.get("streams", ())) == max(1, self.num_workers):
            self._loaded = state
            if not self.num_workers and state["streams"][0] is not None:
                self.dataset.load_state_dict(state["streams"][0])

    def close(self) -> None:
        """End the running pass, and the persistent workers."""
        close_reader(self._running)
        stop_workers(self.base_dataloader)

    def _pass(self) -> Generator[Any]:
        states: Sequence[Any] = self._loaded.get("streams") or [None] * max(1, self.num_workers)
        skipped = self._loaded.get("batches", 0)
        self._round = []
        if self.num_workers:
            self.base_dataloader.worker_init_fn = _LoadsState(self.worker_init_fn, states)
        with one_pass(self.base_dataloader) as batches:
            yield None
            self._loaded = {}
            self._since_round = 0
            self._round = [None if state is None else to_json(state) for state in states]
            yield from itertools.islice(self._noting(batches), skipped, None) if self.num_workers else batches

    def _noting(self, batches: Iterator[_WithState]) -> Iterator[Any]:
        newest = list(self._round)
        previous = -1
        for batch, worker, state in batches:
            if worker <= previous:
                self._round = list(newest)
                self._since_round = 0
            newest[worker] = state
            previous = worker
            self._since_round += 1
            yield batch


class _Encoder:
    """Returns a stream's state as JSON. Once a state could not be taken or shared, it always returns None."""

    _has_given_up = False

    def __call__(self, dataset: Any) -> str | None:
        if self._has_given_up:
            return None
        try:
            text = to_json(dataset.state_dict())
            if text is not None and len(text) <= MAX_STATE_BYTES:
                return text
            problem = f"must consist of plain values and tensors, and fit into {MAX_STATE_BYTES} bytes"
        except Exception as error:  # noqa: BLE001 - The stock job never calls this method.
            problem = f"cannot be taken ({error!r})"
        logger.warning(
            "the state of the stream %s. A failure will make a group read the epoch again", problem
        )
        self._has_given_up = True
        return None


class _WithState(NamedTuple):
    batch: Any
    worker: int
    state: str | None


class _AddsState:
    """The ``collate_fn`` of a worker."""

    def __init__(self, collate: Callable[[Any], Any]) -> None:
        self._collate = collate
        self._encode = _Encoder()

    def __call__(self, samples: Any) -> _WithState:
        info = get_worker_info()
        assert info is not None
        return _WithState(self._collate(samples), info.id, self._encode(info.dataset))


class _LoadsState:
    """The ``worker_init_fn`` of a worker."""

    def __init__(self, start: Callable[[int], object] | None, states: Sequence[Any]) -> None:
        self._start = start
        self._states = states

    def __call__(self, worker: int) -> None:
        if self._start is not None:
            self._start(worker)
        info: Any = get_worker_info()
        if self._states[worker] is not None:
            info.dataset.load_state_dict(self._states[worker])
