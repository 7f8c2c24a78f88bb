"""Finds the groups that have been slow for ``launch.slow_after_s``, and whether the run is faster without them. Pure.

A group's compute time is its median over 20 steps.
"""

from __future__ import annotations

import statistics
from collections.abc import Mapping

from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from torchft_plus.core.launch.policy.interface import Slow

SLOW_SHARE = 0.2
"""A group is slow if it computes longer than a typical other group by more than this share of a step."""
LEAST_GAIN = 1.1
"""An eviction must raise the throughput by this factor."""
LEAST_STEPS = 10
_NOISE_S = 0.02
_EVERY_S = 0.5


def find_slow(own_s: Mapping[str, float], step_s: float) -> list[Slow]:
    """Return the slow groups, slowest first.

    Args:
        own_s: each training group's compute time for one step.
        step_s: the duration of a step.
    """
    names = sorted(own_s, key=lambda name: -own_s[name])
    if len(names) < 2:
        return []
    times = [own_s[name] for name in names]
    step_s = max(step_s, times[0])
    typical_s = statistics.median_low(times[1:])
    count = sum(seconds - typical_s > max(_NOISE_S, SLOW_SHARE * step_s) for seconds in times)

    def throughput(evicted: int) -> float:
        # Two equally slow groups hide each other: only the eviction of both shortens the step.
        return (len(times) - evicted) / max(_NOISE_S, step_s - times[0] + times[evicted])

    best = max(range(count + 1), key=throughput)
    worth = best if throughput(best) > LEAST_GAIN * throughput(0) else 0
    return [
        Slow(name, own_s[name] / max(typical_s, 1e-3), place < worth)
        for place, name in enumerate(names[:count])
    ]


class SlowWatch:
    """Reports a group once per ``after_s`` for as long as it stays slow.

    Args:
        after_s: how long a group must have been slow. It must also have been slow for ``LEAST_STEPS`` steps.
    """

    def __init__(self, after_s: float) -> None:
        self._after_s = after_s
        self._since: dict[str, tuple[float, int]] = {}
        """The time and the step from which each group has been slow."""
        self._due_s = 0.0
        self.is_balanced = False
        """Whether the groups adapt their work to their speeds, so that none delays the others."""

    def feed(self, event: Event) -> None:
        """Receive an event from any log."""
        if event.kind == "commit":
            self.is_balanced |= event.fields.get("micro_batches") is not None

    def poll(self, history: RunHistory, is_calm: bool, now_s: float) -> Slow | None:
        """Return the slowest group that is due. Nothing is judged during a recovery, which slows the donors down."""
        charts = history.charts
        step = history.progress.step
        if now_s < self._due_s or self.is_balanced or not (is_calm and charts.recent):
            return None
        self._due_s = now_s + _EVERY_S
        samples = {name: charts.groups[name].own_s for name in history.progress.training}
        own_s = {
            name: statistics.median(durations)
            for name, durations in samples.items()
            if len(durations) >= LEAST_STEPS / 2
        }
        slow = find_slow(own_s, statistics.median(point.seconds for point in charts.recent))
        self._since = {
            straggler.replica_id: self._since.get(straggler.replica_id, (now_s, step)) for straggler in slow
        }
        for straggler in slow:
            since_s, since_step = self._since[straggler.replica_id]
            if now_s - since_s >= self._after_s and step - since_step >= LEAST_STEPS:
                del self._since[straggler.replica_id]
                return straggler
        return None
