"""Lets helper threads use the rank's GPU on side streams, without disturbing a graph capture.

By default, a new thread would create a context on device 0, and its work would queue behind training on the default stream.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any

import torch

from torchft_plus.core.device.runtime import Priority, runtime

_training: list[torch.cuda.Stream] = []
"""The training thread's stream, if this process uses a GPU. Each process is one rank."""
_side_streams: dict[tuple[torch.device, str], torch.cuda.Stream] = {}
"""Invariant: an entry is never replaced, so the work of all threads for one purpose is ordered."""
_callbacks = ThreadPoolExecutor(256, "callbacks")
"""Runs future callbacks. It starts a new thread only when all existing ones are busy."""


def note_training_thread() -> torch.device | None:
    """Record the caller as the training thread. Return its current GPU, or None if CUDA is not initialized."""
    if not torch.cuda.is_initialized():
        return None
    _training[:] = [torch.cuda.current_stream()]
    return _training[0].device


def become_helper(purpose: str) -> None:
    """Bind the calling helper thread to the rank's GPU and to the ``side_stream`` for ``purpose``."""
    for stream in _training:
        runtime().enter_thread(stream.device.index)
        torch.cuda.set_stream(side_stream(stream.device, purpose))


def map_on_helpers[T, R](call: Callable[[T], R], items: Sequence[T], threads: int, purpose: str) -> list[R]:
    """Return ``call`` of each item, computed on up to ``threads`` threads, of which the caller is one.

    All threads have ended when this returns or raises.
    """
    left, results, errors = deque(enumerate(items)), dict[int, R](), list[BaseException]()

    def work(is_helper: bool) -> None:
        try:
            if is_helper:
                become_helper(purpose)
            while not errors:
                try:
                    index, item = left.popleft()
                except IndexError:
                    return
                results[index] = call(item)
        except BaseException as error:  # noqa: BLE001 - raised again on the caller's thread
            errors.append(error)

    helpers: list[threading.Thread] = []
    with suppress(RuntimeError):  # Out of threads: the caller does the rest.
        for _ in range(min(threads, len(items)) - 1):
            helper = threading.Thread(target=work, args=(True,), name=f"{purpose}-worker", daemon=True)
            helper.start()
            helpers.append(helper)
    work(False)
    for helper in helpers:
        helper.join()
    if errors:
        raise errors.pop(0)
    return [results[index] for index in range(len(items))]


def training_stream() -> AbstractContextManager[Any]:
    """Return a context in which a helper thread uses the training stream, so that training may keep what it allocates."""
    return torch.cuda.stream(_training[0]) if _training else nullcontext()


def side_stream(device: torch.device, purpose: str, priority: Priority = "normal") -> torch.cuda.Stream:
    """Return this process's private stream for ``purpose`` on a GPU. It is not part of torch's stream pool."""
    if (key := (device, purpose)) not in _side_streams:
        with torch.cuda.device(device):
            _side_streams.setdefault(
                key, torch.cuda.ExternalStream(runtime().create_stream(priority), device)
            )
    return _side_streams[key]


def record_event(device: torch.device) -> Any:
    """Record an event on this thread's current stream. Any thread may drop the event.

    Dropping a generic ``torch.Event`` would create a context on the dropping thread's device, which is usually device 0.
    """
    if device.type == "cuda":
        return torch.cuda.current_stream(device).record_event()
    return torch.accelerator.current_stream(device).record_event()


def wait_for_stream(device: torch.device) -> None:
    """Block until this thread's current stream on ``device`` is idle."""
    if device.type != "cpu":
        torch.accelerator.current_stream(device).synchronize()


def new_future() -> Any:
    """Return a ``torch.futures.Future`` whose waiters and callbacks synchronize with the stream that completed it."""
    return torch.futures.Future(devices=[stream.device for stream in _training])


def run_callbacks(complete: Callable[[], None]) -> None:
    """Complete a user's future on a pool thread if this process uses a GPU.

    Its callbacks may wait for further collectives, which would deadlock on the one thread that finishes all NCCL operations.
    """

    def run() -> None:
        become_helper("results")
        complete()

    if _training and threading.main_thread().is_alive():
        _callbacks.submit(run)
    else:
        complete()
