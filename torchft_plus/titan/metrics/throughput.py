"""Turns the Manager's reports of the groups' speeds into metrics, and finds the groups that make the others wait."""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from statistics import median_high, median_low
from typing import NamedTuple

from torchft_plus.core.manager.training.outcome import Speed

_WAIT_SHARE = 0.1
_SLOW_REPORTS = 3
_SLOW_STEPS = 30


class _Report(NamedTuple):
    """One group's speed."""

    seconds: float
    """The time of its own work in a step."""
    tokens_per_s: float


class _Mark(NamedTuple):
    """When a step was committed."""

    step: int
    time_s: float


class Throughput:
    """The latest speeds of all groups. No I/O.

    Args:
        window: The number of inner steps in a committed step.
    """

    def __init__(self, window: int = 1) -> None:
        self._reports_to_warn = _SLOW_REPORTS if window == 1 else max(_SLOW_REPORTS, _SLOW_STEPS // window)
        self._last: _Mark | None = None
        """The step and the time of the last report, if this rank has seen all steps since."""
        self._step = 0
        self._slow_reports: dict[int, int] = {}
        """For each group that is slow now, in how many reports in a row it has been."""
        self._values: dict[str, float] = {}

    def commit(self, step: int, speeds: Mapping[str, Speed], now: float) -> list[str]:
        """Process a committed step. Return a warning for each group that has just become persistently slow."""
        if step != self._step + 1:
            self._last = None
        elif step == 1:
            self._last = _Mark(step, now)
        self._step = step
        if not speeds:
            return []
        last = self._last
        self._last = _Mark(step, now)
        reports: dict[int, _Report] = {}
        for name, speed in speeds.items():
            group_number = re.search(r"\d+$", name)
            if group_number and 0 < speed.tokens < math.inf:
                reports[int(group_number.group())] = _Report(speed.seconds, speed.tokens / speed.seconds)
        if not reports or last is None or now <= last.time_s or step == last.step:
            return []
        step_s = (now - last.time_s) / (step - last.step)
        return self._compare(reports, step_s)

    def take_values(self) -> dict[str, float]:
        """Return and clear the values to log for the last report."""
        values = self._values
        self._values = {}
        return values

    def _compare(self, reports: Mapping[int, _Report], step_s: float) -> list[str]:
        """Find the share of a step for which each group makes the others wait, and return the warnings that are due."""
        usual_s = median_low(seconds for seconds, _ in reports.values())
        usual_rate = median_high(rate for _, rate in reports.values())
        # A group that is late because it was given more micro-batches is not slow, and a slow one that was given fewer
        # may cause no wait.
        waits = {
            group: max(0.0, min(seconds - usual_s, seconds * (1 - rate / usual_rate))) / step_s
            for group, (seconds, rate) in reports.items()
        }
        slowest = min(reports, key=lambda group: reports[group].tokens_per_s)
        self._values = {f"ft_groups/tokens_per_second/{group}": rate for group, (_, rate) in reports.items()}
        self._values |= {"ft/slowest_group": slowest, "ft/slowest_group_wait": min(1.0, waits[slowest])}
        self._slow_reports = {
            group: self._slow_reports.get(group, 0) + 1 for group, wait in waits.items() if wait > _WAIT_SHARE
        }
        return [
            f"group {group} is slow: the others wait for it for {min(1.0, waits[group]):.0%} of each step"
            f" (it computes {reports[group].tokens_per_s:,.0f} tokens per second, a typical group {usual_rate:,.0f})"
            for group, count in self._slow_reports.items()
            if count == self._reports_to_warn
        ]
