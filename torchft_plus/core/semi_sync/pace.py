"""Predicts how long the rest of a window takes, from recent inner steps and syncs. Pure."""

from __future__ import annotations

import statistics
from collections import deque


class WindowPace:
    """The recent times of one rank. A single slow step or sync, as with a compilation or a failure, is ignored."""

    def __init__(self) -> None:
        self._since_s = 0.0
        self._steps_s: deque[float] = deque(maxlen=5)
        self._syncs_s: deque[float] = deque(maxlen=3)

    def window_begins(self, now_s: float) -> None:
        """Start the clock of the first inner step."""
        self._since_s = now_s

    def step_done(self, now_s: float) -> None:
        """Record the end of an inner step."""
        self._steps_s.append(now_s - self._since_s)
        self._since_s = now_s

    def sync_done(self, now_s: float) -> None:
        """Record the end of a sync."""
        self._syncs_s.append(now_s - self._since_s)

    @property
    def step_s(self) -> float:
        """The usual time of an inner step, or 0 before the first."""
        return statistics.median_low(self._steps_s or [0.0])

    @property
    def sync_s(self) -> float:
        """The usual time from the last inner step to the commit, which includes the wait for slower groups."""
        return statistics.median_low(self._syncs_s or [0.0])
