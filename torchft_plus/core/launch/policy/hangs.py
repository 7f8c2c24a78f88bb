"""Decides when a group that makes no progress is killed. Pure.

Silence alone proves nothing: a DiLoCo window logs no event, and a healthy group may wait for hours. A group is a *suspect*
only while its Manager reports it as stuck, the Lighthouse has evicted it or misses it, it has left, or it is busy outside
the quorum. Its time runs from then, and starts again with each sign of progress.

There are two limits:

- The *short limit* applies to a suspect that the run can do without, because another group is known to be running with a
  state that is at least as new. It does not run while the other groups are stuck too, make no progress in a save, or are
  quiet while the Lighthouse does not answer. After the last step, it applies only once the writer has finished.
- The *long limit* applies to every other suspect. Such a group may hold the only copy of the state, and may merely be in a
  long evaluation.

Both limits double with each consecutive failure of the group, so that a long pause that recurs after every restart is
eventually allowed to finish. The long limit does not double for a forward or backward pass, which is never that slow.

If the script has set a timeout of its own that is longer than the long limit, that timeout applies. A shorter timeout applies
only while other ranks wait for the stuck ones, because only then would it have ended the stock job.

Time during which the launcher itself is paused counts toward no limit except ``launch.deadline_s``.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass

from torchft_plus.core.launch.policy.budgets import doubled

LONGEST_TICK_MS = 2_000
"""The most that one call of ``advance`` adds to a clock. After a longer gap, the launcher itself was paused."""


@dataclass(frozen=True, slots=True)
class HangLimits:
    """The watchdog's limits. 0 means that there is none."""

    evicted_ms: int
    """The short limit."""
    hang_ms: int
    """The long limit."""
    busy_ms: int
    """The time for which a ``busy`` or ``phase`` block counts as progress."""


@dataclass(frozen=True, slots=True)
class HangObservation:
    """What is known about one running incarnation."""

    progress_count: int
    """Changes with each event that shows progress, and whenever data has moved to or from storage."""
    is_suspect: bool = False
    is_out: bool = False
    """Whether it is in no quorum, and the job's output does not depend on it."""
    is_working: bool = False
    """Whether it is starting for the first time, or is in a ``busy`` or ``phase`` block and not stopped."""
    holds_state: bool = False
    failures: int = 0
    """The group's consecutive failures."""
    step: int = 0
    """The step of the state that it holds."""
    is_unconfirmed: bool = False
    """Whether it is quiet while the Lighthouse does not answer, so that it may be paused without being a suspect."""
    is_computing: bool = False
    """Whether it is stuck within a step, as opposed to an evaluation or a save between two."""
    is_awaited: bool = False
    """Whether it is stuck while other ranks have done their part of the step."""
    own_timeout_ms: int = 0
    """The timeout that the script has set for its collectives, or 0."""


@dataclass(frozen=True, slots=True)
class Overrun:
    """A suspect has reached its limit."""

    incarnation: str
    limit_ms: int
    is_evicted: bool
    """Whether that was the short limit."""
    was_working: bool
    """Whether ``limit_ms`` includes ``HangLimits.busy_ms``."""
    is_own: bool = False
    """Whether that was the script's own timeout."""


@dataclass(slots=True)
class _Clock:
    progress_count: int
    still_ms: int = 0
    """The time without progress, since it became a suspect or began to work."""
    out_ms: int = 0
    """The part of ``still_ms`` in which the run did not need it."""


class HangClocks:
    """Measures how long each suspect has made no progress."""

    def __init__(self, limits: HangLimits) -> None:
        self._limits = limits
        self._clocks: dict[str, _Clock] = {}
        self._looked_ms: int | None = None
        self.standstill_ms = 0
        """How long all groups that hold the state have made no progress."""

    def advance(self, watched: Mapping[str, HangObservation], is_over: bool, now_ms: int) -> list[Overrun]:
        """Advance the clocks, and return the suspects that have reached their limit.

        Args:
            watched: the incarnations to watch, by their ids. The clocks of all others are dropped.
            is_over: whether training is over, so that no group's state is needed.
            now_ms: the time.
        """
        passed_ms = 0 if self._looked_ms is None else min(now_ms - self._looked_ms, LONGEST_TICK_MS)
        self._looked_ms = now_ms
        before = self._clocks
        self._clocks = {}
        for name, observation in watched.items():
            if observation.is_suspect or observation.is_working:
                clock = self._clocks[name] = _Clock(observation.progress_count)
                old = before.get(name)
                if old is not None and old.progress_count == observation.progress_count:
                    clock.still_ms = old.still_ms + passed_ms
                    clock.out_ms = old.out_ms + passed_ms
        holders = {
            (observation.step, self.still_ms(name))
            for name, observation in watched.items()
            if observation.holds_state and not (observation.is_suspect or observation.is_unconfirmed)
        }
        overruns: list[Overrun] = []
        for name, clock in self._clocks.items():
            observation = watched[name]
            # A busy holder that has stood still for about as long may be waiting for the same storage.
            is_safe = is_over or any(
                step >= observation.step and 2 * still_ms <= clock.still_ms for step, still_ms in holders
            )
            if not (is_safe and observation.is_suspect and observation.is_out):
                clock.out_ms = 0
            extra_ms = observation.is_working * self._limits.busy_ms
            for spent_ms, limit_ms, is_evicted in (
                (clock.out_ms, doubled(self._limits.evicted_ms, observation.failures), True),
                (clock.still_ms, self.long_limit_ms(observation, is_needed=not clock.out_ms), False),
            ):
                if limit_ms and spent_ms >= limit_ms + extra_ms:
                    is_own = not is_evicted and limit_ms == observation.own_timeout_ms
                    overruns.append(Overrun(name, limit_ms + extra_ms, is_evicted, bool(extra_ms), is_own))
                    break
        still_ms = (
            self._clocks[name].still_ms - observation.is_working * self._limits.busy_ms
            if name in self._clocks
            else 0
            for name, observation in watched.items()
            if observation.holds_state
        )
        self.standstill_ms = 0 if is_over else max(0, min(still_ms, default=0))
        return overruns

    def long_limit_ms(self, observation: HangObservation, is_needed: bool = True) -> int:
        """Return a suspect's long limit, without the time of a ``busy`` block."""
        if observation.own_timeout_ms and observation.is_awaited and is_needed and not observation.is_working:
            return observation.own_timeout_ms
        doublings = 0 if observation.is_computing else observation.failures
        return max(doubled(self._limits.hang_ms, doublings), observation.own_timeout_ms)

    def runs(self, incarnation: str) -> bool:
        """Return whether an incarnation's clock was running in the last call of ``advance``."""
        return incarnation in self._clocks

    def still_ms(self, incarnation: str) -> int:
        """Return an incarnation's time without progress, or 0 if its time is not running."""
        return self._clocks[incarnation].still_ms if incarnation in self._clocks else 0
