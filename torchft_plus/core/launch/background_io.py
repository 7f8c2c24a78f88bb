"""Runs the file accesses of the launcher's and an agent's loop on another thread, and hands the results back."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future

from lighthouse.common.io_queue import IoQueue


def submit_io[T](io_queue: IoQueue, work: Callable[[], T]) -> Future[T]:
    """Queue ``work``. The future gets its result or its exception."""
    future = Future[T]()

    def run() -> None:
        try:
            future.set_result(work())
        except Exception as error:  # noqa: BLE001 - ``result`` raises it in the loop.
            future.set_exception(error)

    io_queue.submit(run, always=True)
    return future


class BackgroundPoller[T]:
    """Calls ``look`` on a thread named ``name``, at most every ``every_s``, and never while the last call hangs."""

    def __init__(self, name: str, look: Callable[[], T | None], every_s: float) -> None:
        self._io_queue = IoQueue(name)
        self._look = look
        self._every_s = every_s
        self._looking: Future[T | None] | None = None
        self._due_s = 0.0

    def poll(self, now_s: float) -> T | None:
        """Return each call's result once, and otherwise None. Never blocks."""
        if self._looking is None and now_s >= self._due_s:
            self._looking = submit_io(self._io_queue, self._look)
            self._due_s = now_s + self._every_s
        if self._looking is None or not self._looking.done():
            return None
        looked = self._looking
        self._looking = None
        return looked.result()
