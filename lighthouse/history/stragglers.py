"""Finds the groups that kept the others waiting over a whole run. Pure and bounded."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import dataclass

from lighthouse.history.event import Event

SLOW_SHARE = 0.1
"""A group is slow in a step if the others waited for it alone for more than this share of the step."""
_NOISE_S = 0.02
"""A shorter wait may be one time slice of a busy machine."""
_STREAKS = ((5, 0.4), (20, SLOW_SHARE))
"""Slow steps count only if this many are consecutive and the wait is this share of their time.

Machine load alone changes which group is last.
"""
_LEAST_S = 2.0
_ALWAYS_S = 60.0
_RUN_SHARE = 0.05
_LONG_WAIT_S = 1.0
_KEPT = 1_000
_RECOVERY_S = 60.0
_WARM_UP_STEPS = 5
"""A recovery excuses slow steps for at most this long after its last progress, and for this many steps after its end."""


def slow_message(event: Event) -> str:
    """Describe a launcher's ``slow`` event."""
    outcome = {"replaced": "is moved to spare hosts", "evicted": "is evicted"}.get(
        event.text("action"), f"keeps running, because {event.text('reason')}"
    )
    return (
        f"{event.subject} is slow ({event.number('factor'):.1f} times the others' compute time) and {outcome}"
    )


@dataclass(slots=True)
class _Streak:
    replica_id: str = ""
    steps: int = 0
    delay_s: float = 0.0
    seconds: float = 0.0

    @property
    def counts(self) -> bool:
        return any(self.steps >= steps and self.delay_s >= share * self.seconds for steps, share in _STREAKS)


class Stragglers:
    """Accumulates the delay caused by the last group to arrive in each step.

    Steps during a recovery do not count: the donor is serving state, the new process competes for its host's
    cores, and its first steps are slow.
    """

    def __init__(self) -> None:
        self._streak = _Streak()
        self._delays_s: dict[str, float] = {}
        self._seconds = 0.0
        self._long_waits: OrderedDict[int, tuple[str, float]] = OrderedDict()
        self._recovering: dict[str, float] = {}
        """The groups that are away, each with the value of ``_seconds`` at its last change of state."""
        self._warm_up_steps = 0

    def state_changed(self, replica_id: str, is_training: bool) -> None:
        """Record that a group went down, got further in its recovery, or trains again, after the run's first step."""
        if not is_training:
            self._recovering[replica_id] = self._seconds
        else:
            self._recovering.pop(replica_id, None)
            self._warm_up_steps = _WARM_UP_STEPS + 1  # The step before its return is added later.

    def add(self, step: int, step_s: float, replica_id: str, delay_s: float) -> None:
        """Record that all other groups waited ``delay_s`` for this one, in a step that took ``step_s``."""
        self._recovering = {
            name: since_s
            for name, since_s in self._recovering.items()
            if self._seconds - since_s < _RECOVERY_S
        }
        is_excused = bool(self._recovering or self._warm_up_steps)
        self._warm_up_steps = max(0, self._warm_up_steps - 1)
        self._seconds += step_s
        is_slow = not is_excused and delay_s > max(_NOISE_S, SLOW_SHARE * step_s)
        if not is_slow or replica_id != self._streak.replica_id:
            if self._streak.counts:
                self._delays_s = self._totals_s()
            self._streak = _Streak(replica_id)
        if is_slow:
            self._streak.steps += 1
            self._streak.delay_s += delay_s
            self._streak.seconds += step_s
        if delay_s > _LONG_WAIT_S:
            self._long_waits[step] = (replica_id, delay_s)
            if len(self._long_waits) > _KEPT:
                self._long_waits.popitem(last=False)

    def delays_s(self) -> dict[str, float]:
        """Return the groups that cost the run a noticeable time, each with those seconds."""
        least_s = max(_LEAST_S, min(_ALWAYS_S, _RUN_SHARE * self._seconds))
        return {name: seconds for name, seconds in sorted(self._totals_s().items()) if seconds >= least_s}

    def awaited_in(self, step: int, step_s: float) -> str:
        """Return the group for which the others waited during most of a long step, or an empty string."""
        name, delay_s = self._long_waits.get(step, ("", 0.0))
        return name if delay_s > step_s / 2 else ""

    def _totals_s(self) -> dict[str, float]:
        name = self._streak.replica_id
        totals = self._delays_s
        return (
            totals | {name: totals.get(name, 0.0) + self._streak.delay_s} if self._streak.counts else totals
        )
