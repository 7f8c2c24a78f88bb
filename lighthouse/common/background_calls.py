"""Calls that may never return, such as those of storage that hangs. Each gets a thread that nobody has to wait for."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future
from typing import Any

_SLICE_S = 0.1


def start_reading[T](read: Callable[[], T]) -> Future[T]:
    """Run ``read`` on a thread that the process does not wait for when it exits."""
    future = Future[T]()

    def run() -> None:
        try:
            future.set_result(read())
        except Exception as error:  # noqa: BLE001 - the future reports it
            future.set_exception(error)

    threading.Thread(target=run, name="storage-reader", daemon=True).start()
    return future


def ends_within(future: Future[Any], seconds: float) -> bool:
    """Wait for ``future``, and return whether it has ended. A pause of this process does not count."""
    while seconds > 0 and not future.done():
        futures.wait([future], _SLICE_S)
        seconds -= _SLICE_S
    return future.done()
