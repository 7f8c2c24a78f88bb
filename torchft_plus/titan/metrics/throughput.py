"""Measures each group's throughput and finds the groups that make the others wait. No I/O.

Groups take turns to report in the scalars of a step, so a step carries only a few reports however many groups there
are. A *cycle* is a run of steps in which each group has one turn.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from statistics import median_high, median_low

REPORTS_PER_STEP = 4
_SECONDS = "ft/group_seconds/"
_TOKENS = "ft/group_tokens/"
_WAIT_SHARE = 0.1
_SLOW_CYCLES = 3


class Throughput:
    """One rank's own measurements, and the reports of all groups.

    Args:
        group: The index of this group.
        groups: The maximum number of groups.
        min_cycle_steps: The minimum number of committed steps in a cycle.
    """

    def __init__(self, group: int, groups: int, min_cycle_steps: int) -> None:
        self._group = group
        self._cycle_steps = max(min_cycle_steps, math.ceil(groups / REPORTS_PER_STEP))
        self._own: list[tuple[float, float]] = []
        self._reports: dict[int, tuple[float, float]] = {}
        self._cycle: tuple[int, float] | None = None
        """The step and the time at which the running cycle began, if this rank has seen all steps since."""
        self._step = 0
        self._slow_cycles: dict[int, int] = {}
        self._values: dict[str, float] = {}

    def measured(self, seconds: float, tokens: float) -> None:
        """Record that this group processed ``tokens`` in ``seconds`` in one step, not counting its wait for the others."""
        self._own.append((seconds, tokens))

    def report(self, step: int) -> dict[str, float]:
        """Return the scalars for ``step``: on this group's turn, its averages since its last turn."""
        if not self._own or not self._has_turn(step):
            return {}
        seconds, tokens = (sum(column) / len(self._own) for column in zip(*self._own, strict=True))
        return {f"{_SECONDS}{self._group}": seconds, f"{_TOKENS}{self._group}": tokens}

    def commit(self, step: int, scalars: Mapping[str, float], now: float) -> list[str]:
        """Process the reports of a committed step. Returns a warning for each group that has just become persistently slow."""
        if step != self._step + 1:
            self._cycle = None
        elif step == 1:
            self._cycle = (step, now)
        self._step = step
        if self._has_turn(step):
            self._own.clear()
        for name, seconds in scalars.items():
            if name.startswith(_SECONDS):
                group = int(name.removeprefix(_SECONDS))
                if seconds > 0 and (tokens := scalars[f"{_TOKENS}{group}"]) > 0:
                    self._reports[group] = (seconds, tokens / seconds)
        if step % self._cycle_steps:
            return []
        reports, cycle = self._reports, self._cycle
        self._reports, self._cycle = {}, (step, now)
        if not reports or cycle is None or now <= cycle[1]:
            return []
        return self._compare(reports, (now - cycle[1]) / (step - cycle[0]))

    def take_values(self) -> dict[str, float]:
        """Return and clear the values to log for the last cycle."""
        values, self._values = self._values, {}
        return values

    def _has_turn(self, step: int) -> bool:
        return (step + self._group) % self._cycle_steps == 0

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
        self._slow_cycles = {
            group: self._slow_cycles.get(group, 0) + 1 for group, wait in waits.items() if wait > _WAIT_SHARE
        }
        return [
            f"group {group} is slow: the others wait for it for {min(1.0, waits[group]):.0%} of each step"
            f" (it computes {reports[group][1]:,.0f} tokens per second, a typical group {usual_rate:,.0f})"
            for group, cycles in self._slow_cycles.items()
            if cycles == _SLOW_CYCLES
        ]
