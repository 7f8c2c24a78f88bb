"""The clock for all limits of the launcher and of an agent. It does not count the pauses of their own loops."""

from __future__ import annotations

import time
from collections.abc import Callable

LONGEST_TICK_S = 0.5
"""A longer turn of the loop counts as this long. It is below every limit for a silence."""


class LoopClock:
    """Starts at monotonic time, and stands still while its loop does. A loop that was paused thus blames nobody for that time."""

    def __init__(self, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._monotonic = monotonic
        self._last_tick = (monotonic(), 0.0)
        """Its monotonic time and ``paused_s``, in one value because other threads read them."""

    @property
    def paused_s(self) -> float:
        """How far the clock was behind monotonic time at the last tick."""
        return self._last_tick[1]

    def now_s(self) -> float:
        """Return the time. Any thread may call this."""
        ticked_s, paused_s = self._last_tick
        return min(self._monotonic(), ticked_s + LONGEST_TICK_S) - paused_s

    def tick(self) -> float:
        """Note that the loop is running, and return the time. Call it in every turn."""
        ticked_s, paused_s = self._last_tick
        monotonic_s = self._monotonic()
        paused_s += max(0.0, monotonic_s - ticked_s - LONGEST_TICK_S)
        self._last_tick = (monotonic_s, paused_s)
        return monotonic_s - paused_s
