"""Turns the Manager's reports of the groups' speeds into metrics, and finds the groups that make the others wait."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from statistics import median_high, median_low

from torchft_plus.core.manager.training.outcome import Speed

_WAIT_SHARE = 0.1
_SLOW_REPORTS = 3
_SLOW_STEPS = 30


class Throughput:
    """The latest speeds of all groups. No I/O.

    Args:
        window: The number of inner steps in a committed step.
    """

    def __init__(self, window: int = 1) -> None:
        self._reports_to_warn = _SLOW_REPORTS if window == 1 else max(_SLOW_REPORTS, _SLOW_STEPS // window)
        self._last: tuple[int, float] | None = None
        """The step and the time of the last report, if this rank has seen all steps since."""
        self._step = 0
        self._slow_reports: dict[int, int] = {}
        self._values: dict[str, float] = {}

    def commit(self, step: int, speeds: Mapping[str, Speed], now: float) -> list[str]:
        """Process a committed step. Returns a warning for each group that has just become persistently slow."""
        if step != self._step + 1:
            self._last = None
        elif step == 1:
            self._last = (step, now)
        self._step = step
        if not speeds:
            return []
        last = self._last
        self._last = (step, now)
        reports = {
            int(number.group()): (speed.seconds, speed.tokens / speed.seconds)
            for name, speed in speeds.items()
            if 0 < speed.tokens < math.inf and (number := re.search(r"\d+$", name))
        }
        if not reports or last is None or now <= last[1] or step == last[0]:
            return []
        return self._compare(reports, (now - last[1]) / (step - last[0]))

    def take_values(self) -> dict[str, float]:
        """Return and clear the values to log for the last report."""
        values = self._values
        self._values = {}
        return values

    def _compare(self, reports: Mapping[int, tuple[float, float]], step_s: float) -> list[str]:
        usual_s = median_low(seconds for seconds, _ in reports.values())
        usual_rate = median_high(rate for _, rate in reports.values())
        # A group that is late because it was given more micro-batches is not slow, and a slow one that was given fewer
        # may cause no wait.
        waits = {
            group: max(0.0, min(seconds - usual_s, seconds * (1 - rate / usual_rate))) / step_s
            for group, (seconds, rate) in reports.items()
        }
        slowest = min(reports, key=lambda group: reports[group][1])
        self._values = {f"ft_groups/tokens_per_second/{group}": rate for group, (_, rate) in reports.items()}
        self._values |= {"ft/slowest_group": slowest, "ft/slowest_group_wait": min(1.0, waits[slowest])}
        self._slow_reports = {
            group: self._slow_reports.get(group, 0) + 1 for group, wait in waits.items() if wait > _WAIT_SHARE
        }
        return [
            f"group {group} is slow: the others wait for it for {min(1.0, waits[group]):.0%} of each step"
            f" (it computes {reports[group][1]:,.0f} tokens per second, a typical group {usual_rate:,.0f})"
            for group, count in self._slow_reports.items()
            if count == self._reports_to_warn
        ]
