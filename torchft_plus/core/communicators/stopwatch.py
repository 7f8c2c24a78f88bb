"""Measures waits without the time for which the waiter itself was paused, as by SIGSTOP or a held GIL."""

from __future__ import annotations

import time
from collections.abc import Callable

_SLICE_S = 0.05
_LATE_LOOK_S = 0.5


class Stopwatch:
    """The time for which one thread has been watching. It calls ``tick`` at least every ``every_s``, unless it is paused."""

    def __init__(self, every_s: float = _SLICE_S) -> None:
        self.elapsed_s = 0.0
        self._longest_s = every_s + _LATE_LOOK_S
        self._ticked_s = time.monotonic()

    def tick(self) -> float:
        """Add the time since the last tick, without a pause, and return ``elapsed_s``."""
        before_s = self._ticked_s
        self._ticked_s = time.monotonic()
        self.elapsed_s += min(self._ticked_s - before_s, self._longest_s)
        return self.elapsed_s


def wait_excluding_pauses(wait: Callable[[float], object], limit_s: float) -> bool:
    """Call ``wait`` with short timeouts until it returns a true value. Return False after ``limit_s`` on a ``Stopwatch``."""
    watch = Stopwatch()
    while not wait(_SLICE_S):
        if watch.tick() >= limit_s:
            return False
    return True


class StallDetector:
    """Tells a communicator's watcher when nothing has moved for too long. A pause of the watcher does not count."""

    def __init__(self, every_s: float) -> None:
        self._watch = Stopwatch(every_s)
        self._moved_s: float | None = None

    def look(self, moved_s: float, limit_s: float) -> bool:
        """Return whether the limit has passed since ``moved_s``, the monotonic time of the last progress."""
        self._watch.tick()
        if moved_s != self._moved_s:
            self._moved_s = moved_s
            self._watch.elapsed_s = 0.0
        return min(self._watch.elapsed_s, time.monotonic() - moved_s) >= limit_s
