"""Tells which threads the calling thread has started. A count would include those that our own threads start meanwhile."""

from __future__ import annotations

import functools
import threading


class _Started(threading.local):
    threads: list[threading.Thread] | None = None
    """None unless this thread is between ``begin`` and ``end``."""


_started = _Started()


def begin() -> None:
    """Note the threads that this one starts from now on."""
    _wrap_start()
    _started.threads = []


def end() -> bool:
    """Stop noting, and return whether one of those threads is still running."""
    threads = _started.threads or []
    _started.threads = None
    return any(map(threading.Thread.is_alive, threads))


@functools.cache
def _wrap_start() -> None:
    stock = threading.Thread.start

    @functools.wraps(stock)
    def start(self: threading.Thread) -> None:
        stock(self)
        if _started.threads is not None:
            _started.threads.append(self)

    threading.Thread.start = start
