"""The Lighthouse's clock, which counts only the time during which the process was running (F22)."""

from __future__ import annotations

import sys

NEVER_MS = sys.maxsize


def tick_and_gap_ms(heartbeat_timeout_ms: int, most_ms: int) -> tuple[int, int]:
    """Return the tick interval (at most ``most_ms``) and the gap between ticks above which there was a pause.

    A pause as long as the heartbeat timeout must be detected, however short that timeout is. A late tick must not
    count as a pause.
    """
    tick_ms = max(1, min(most_ms, heartbeat_timeout_ms // 4))
    return tick_ms, max(2 * tick_ms, min(1_000, heartbeat_timeout_ms // 2))


class RunningClock:
    """Counts the milliseconds during which this process was running and reading its messages.

    Read it at least every ``max_gap_ms``. A longer gap means that the process was paused (stopped, swapped out, or on
    a suspended machine), and counts as only ``max_gap_ms``. So after a pause, no peer appears silent before its
    queued messages have been read.
    """

    def __init__(self, max_gap_ms: int) -> None:
        self.max_gap_ms = max_gap_ms
        self._last_ms: float | None = None
        self._running_ms = 0.0

    def read(self, monotonic_ms: float) -> tuple[int, bool]:
        """Advance to ``monotonic_ms``; returns the running time in ms, and whether there was a pause."""
        gap_ms = 0.0 if self._last_ms is None else max(0.0, monotonic_ms - self._last_ms)
        self._last_ms = monotonic_ms
        self._running_ms += min(gap_ms, self.max_gap_ms)
        return int(self._running_ms), gap_ms > self.max_gap_ms


class Timer:
    """A core's current time, and the earliest deadline that any of its rules is waiting for."""

    def __init__(self, now_ms: int) -> None:
        self.now_ms = now_ms
        self.next_ms = NEVER_MS

    def poll(self, at_ms: int) -> bool:
        """Return True if ``at_ms`` has been reached. Otherwise request a tick at that time."""
        if self.now_ms >= at_ms:
            return True
        self.next_ms = min(self.next_ms, at_ms)
        return False
