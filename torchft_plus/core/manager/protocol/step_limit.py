"""Learns how long a healthy group may go without progress (rule M20). Pure."""

from __future__ import annotations

from collections import deque
from statistics import median_low
from typing import NamedTuple

from lighthouse.common.timeouts import Timeouts

FLOOR_MS = 10_000
"""The least limit on a step without progress. Long steps and earlier pauses raise it, up to ``timeout_ms``."""
STEP_FACTOR = 5
PAUSE_FACTOR = 2
WARM_UP_STEPS = 3
"""The first steps may compile and allocate, so no limit is learned before this many are committed."""
START_UP_STEPS = 20
"""A pause during the warm-up is forgotten after this many steps. Later ones may recur, and are never forgotten."""
RECENT_SAMPLES = 16


class _Sample(NamedTuple):
    step: int
    first_seen_ms: int


class StepLimit:
    """Derives the limit from recent step times, and from pauses that ended by themselves.

    It is fed by periodic samples, so it adds no work to a step. Step times enter by their median, because a step
    also includes waits for other groups, and their hangs must not raise this group's limit.
    """

    def __init__(self, floor_ms: int = FLOOR_MS) -> None:
        self._floor_ms = floor_ms
        # The steps that this process was seen to commit while it was in sync.
        self._steps = 0
        # The last sampled step. None while the group is not in sync.
        self._last: _Sample | None = None
        # The mean step time between two samples, for the recent intervals that had a commit.
        self._step_ms: deque[int] = deque(maxlen=RECENT_SAMPLES)
        # The longest pause during the warm-up, and the longest after it. Neither ever decreases.
        self._start_up_pause_ms = 0
        self._pause_ms = 0

    def begin(self, step: int, now_ms: int) -> None:
        """Count the steps after ``step``, unless steps are being counted already."""
        if self._last is None:
            self._last = _Sample(step, now_ms)

    def sample(self, step: int | None, now_ms: int) -> None:
        """Record the last committed step, or None if the group is not in sync."""
        if step is None:
            self._last = None
        elif self._last is None or step < self._last.step:
            self._last = _Sample(step, now_ms)
        elif step > self._last.step:
            steps = step - self._last.step
            # The first interval includes the start-up. With many steps in it, it still bounds their time from above.
            if self._steps or steps > WARM_UP_STEPS:
                self._step_ms.append((now_ms - self._last.first_seen_ms) // steps)
            self._steps += steps
            self._last = _Sample(step, now_ms)

    def paused(self, duration_ms: int) -> None:
        """Record that the group's own ranks made no progress for this long, and then continued."""
        if self._is_warm():
            self._pause_ms = max(self._pause_ms, duration_ms)
        else:
            self._start_up_pause_ms = max(self._start_up_pause_ms, duration_ms)

    def limit_ms(self, timeouts: Timeouts) -> int:
        """Return the limit, which is at most ``timeout_ms``."""
        if not self._is_warm():
            return timeouts.timeout_ms
        pause_ms = self._pause_ms
        if self._steps < START_UP_STEPS:
            pause_ms = max(pause_ms, self._start_up_pause_ms)
        return min(max(self.least_ms(timeouts), PAUSE_FACTOR * pause_ms), timeouts.timeout_ms)

    def least_ms(self, timeouts: Timeouts) -> int:
        """Return the limit of a warm group that has never paused. It is about the same in all groups."""
        learned_ms = STEP_FACTOR * (self.usual_step_ms() or 0)
        # Progress travels in heartbeats, so a shorter limit could expire between two of them.
        floor_ms = max(self._floor_ms, timeouts.heartbeat_timeout_ms, timeouts.timeout_ms // 12)
        return min(max(learned_ms, floor_ms), timeouts.timeout_ms)

    def usual_step_ms(self) -> int | None:
        """Return the median of the recent step times, or None during the warm-up."""
        return median_low(self._step_ms) if self._is_warm() else None

    def _is_warm(self) -> bool:
        return self._steps >= WARM_UP_STEPS and bool(self._step_ms)
