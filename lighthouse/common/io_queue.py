"""A bounded queue of writes with a thread of its own, so that storage that does not answer stops only that thread."""

from __future__ import annotations

import atexit
import contextlib
import logging
import math
import os
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable

from lighthouse.common.deadlines import HUNG_WRITE_S, LOGS_AT_EXIT_S

logger = logging.getLogger(__name__)

_LOG_WRITE_S = 0.1
"""The wait for a log line to be written."""
WAIT_SHARE = 0.02
"""The most of its callers' time that ``wait_briefly`` takes in the long run."""
_JOB_BYTES = 256
"""The memory of a queued job without its data."""
_IDLE_PAUSE_S = 1.0
_SLICE_S = 0.5

_io_queues: weakref.WeakSet[IoQueue] = weakref.WeakSet()
_exiting = threading.Event()
_expired_s: set[float] = set()
"""The limits of ``flush_all`` that have expired since it last succeeded."""


class IoQueue:
    """Runs jobs in order, on a thread that exists only while there is work.

    A forked child begins with an empty queue. A normal exit waits for the queue.

    Args:
        name: the thread's name.
        limit_bytes: the most data that may be queued. An empty queue accepts a job of any size.
    """

    def __init__(self, name: str, limit_bytes: int = 16 << 20) -> None:
        self._name = name
        self._limit_bytes = limit_bytes
        self.reset()
        _io_queues.add(self)

    def reset(self) -> None:
        """Forget the jobs, the thread and the lock. Only for a forked child, where they are the parent's."""
        self._changed = threading.Condition()
        self._jobs: deque[tuple[Callable[[], object], int, float]] = deque()
        """Each job with its size and the time of its submission. The first one is running."""
        self._queued_bytes = self._done = self._flushers = 0
        self._thread: threading.Thread | None = None
        self._credit_s = _LOG_WRITE_S
        self._credited_at_s = time.monotonic()
        self._job_began_s = math.inf

    @property
    def is_idle(self) -> bool:
        """Whether every job has ended."""
        return not self._jobs

    @property
    def running_s(self) -> float:
        """For how long the current job has run, or 0."""
        return max(0.0, time.monotonic() - self._job_began_s)

    def submit(self, job: Callable[[], object], size_bytes: int = 0, *, always: bool = False) -> bool:
        """Queue a job without blocking. Return False if there is no room, unless it must ``always`` run."""
        size_bytes += _JOB_BYTES
        with self._changed:
            if self._jobs and self._queued_bytes + size_bytes > self._limit_bytes and not always:
                return False
            self._jobs.append((job, size_bytes, time.monotonic()))
            self._queued_bytes += size_bytes
            self._changed.notify_all()
            if self._thread is not None:
                return True
            try:
                self._thread = threading.Thread(target=self._work, name=self._name, daemon=True)
                self._thread.start()
                return True
            except RuntimeError:  # Python starts no thread while it exits.
                self._thread = threading.current_thread()
        self._work(idle_s=0.0)
        return True

    def wait_briefly(self) -> None:
        """Let the queued jobs end if storage is fast, so that a kill right afterwards loses nothing.

        Storage that pauses costs ``LOG_WRITE`` once, and slow storage costs ``WAIT_SHARE`` of the time.
        """
        if _exiting.is_set() and threading.current_thread() is threading.main_thread():
            self.flush(LOGS_AT_EXIT_S, HUNG_WRITE_S)  # This is an exit handler that runs after ours.
            return
        with self._changed:
            if not self._jobs or self._thread is threading.current_thread():
                return
            now_s = time.monotonic()
            target = self._done + len(self._jobs)
            self._credit_s = min(_LOG_WRITE_S, self._credit_s + WAIT_SHARE * (now_s - self._credited_at_s))
            self._credited_at_s = now_s
            _, _, oldest_s = self._jobs[0]
            if (limit_s := self._credit_s - (now_s - oldest_s)) > 0:
                self._changed.wait_for(lambda: self._done >= target, limit_s)
                self._credit_s -= min(time.monotonic() - now_s, _LOG_WRITE_S)

    def flush(self, timeout_s: float, job_limit_s: float = math.inf) -> bool:
        """Wait for the jobs that are queued now, and return whether they have ended. An idle thread ends too.

        The wait also ends once a single job has run for ``job_limit_s``.
        """
        with self._changed:
            thread = self._thread
            target = self._done + len(self._jobs)
            if thread is None or thread is threading.current_thread():
                return thread is None

            def is_over() -> bool:
                return self._done >= target and (self._thread is not thread or bool(self._jobs))

            self._flushers += 1
            self._changed.notify_all()
            try:
                # In slices, so that a pause of this process does not count.
                while timeout_s > 0 and not self._changed.wait_for(is_over, min(timeout_s, _SLICE_S)):
                    timeout_s = 0 if self.running_s > job_limit_s else timeout_s - _SLICE_S
            finally:
                self._flushers -= 1
        if self._thread is not thread:
            thread.join(_SLICE_S)
        return self._done >= target

    def _work(self, idle_s: float = _IDLE_PAUSE_S) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._jobs or self._flushers, idle_s)
                if not self._jobs:
                    self._thread = None
                    self._changed.notify_all()
                    return
            self._run_first()

    def _run_first(self) -> None:
        job, size_bytes, _ = self._jobs[0]
        self._job_began_s = time.monotonic()
        try:
            job()
        except BaseException:  # The later jobs must still run, even if a handler has called sys.exit.
            with contextlib.suppress(BaseException):
                logger.exception("a job of the thread %r failed", self._name)
        with self._changed:
            self._job_began_s = math.inf
            self._jobs.popleft()
            self._queued_bytes -= size_bytes
            self._done += 1
            self._changed.notify_all()


def flush_all(timeout_s: float) -> bool:
    """Flush each queue of this process, and return whether all succeeded. Call it before ``os._exit``.

    The queues work side by side. So once the limit has expired for one, the others get only a moment, in later calls too.
    """
    for _ in range(2):  # A job may submit to another queue.
        is_flushed = True
        for one in list(_io_queues):
            limit_s = min(timeout_s, _SLICE_S) if timeout_s in _expired_s else timeout_s
            if not one.flush(limit_s, HUNG_WRITE_S):
                is_flushed = False
                _expired_s.add(timeout_s)
        if not is_flushed:
            return False
    _expired_s.clear()
    return True


def _at_exit() -> None:
    if flush_all(LOGS_AT_EXIT_S):
        _exiting.set()


def _forked() -> None:
    _expired_s.clear()
    for one in _io_queues:
        one.reset()


atexit.register(_at_exit)
os.register_at_fork(after_in_child=_forked)
