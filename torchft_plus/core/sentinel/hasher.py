"""A thread that digests host memory, so that training does not wait for it."""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from queue import SimpleQueue

from torchft_plus.core.sentinel.shared import Bytes
from torchft_plus.core.state.model.composite import version_of
from torchft_plus.core.state.model.digest import host_digest

Result = Callable[[int | None], None]
"""Receives the digest, or None if the memory was modified meanwhile."""


def _digest_if_unchanged(data: Sequence[Bytes]) -> int | None:
    """Return the digest of host memory, or None if a version counter shows that it was modified meanwhile."""
    versions = [version_of(piece.watched) for piece in data]
    digest = host_digest([piece.data for piece in data])
    return digest if versions == [version_of(piece.watched) for piece in data] else None


class Hasher:
    """One thread, which starts with the first job and ends with ``close``."""

    def __init__(self) -> None:
        self._jobs: SimpleQueue[tuple[Sequence[Bytes], Result] | None] = SimpleQueue()
        self._condition = threading.Condition()
        self._open_jobs = 0
        self._thread: threading.Thread | None = None

    def submit(self, data: Sequence[Bytes], result: Result) -> None:
        """Queue ``data``. ``result`` is called on the hasher's thread."""
        with self._condition:
            self._open_jobs += 1
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="torchft_plus-digests", daemon=True)
            self._thread.start()
        self._jobs.put((data, result))

    def drain(self, timeout_s: float) -> bool:
        """Wait for all submitted jobs. Return False on timeout."""
        with self._condition:
            return self._condition.wait_for(lambda: self._open_jobs == 0, timeout_s)

    def close(self, timeout_s: float) -> None:
        """End the thread."""
        if self._thread is not None:
            self._jobs.put(None)
            self._thread.join(timeout_s)

    def _run(self) -> None:
        while (job := self._jobs.get()) is not None:
            data, result = job
            try:
                result(_digest_if_unchanged(data))
            finally:
                del job, data
                with self._condition:
                    self._open_jobs -= 1
                    self._condition.notify_all()
