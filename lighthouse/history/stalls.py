"""Finds the steps in which healthy groups stalled. Pure and bounded."""

from __future__ import annotations

import statistics
from collections import deque
from dataclasses import dataclass, replace

KEPT = 1_000
NOISE_S = 1.0
WARM_UP_S = 10.0
"""Replaces ``NOISE_S`` in a run's first gap, which includes lazy imports and the optimizer's first step."""
_NORMAL_OF = 20
_EARLY_STEPS = 5


@dataclass(frozen=True, slots=True)
class Stall:
    """A healthy group took more than two normal steps and ``NOISE_S`` from one commit to the next."""

    step: int
    seconds: float
    normal_step_s: float
    cause: str
    """The likely cause; empty if the logs show none."""


class Stalls:
    """Takes the gaps between the commits of healthy groups. The first ones are judged once a normal step is known."""

    def __init__(self) -> None:
        self._gaps_s: deque[float] = deque(maxlen=_NORMAL_OF)
        self._early: list[Stall] | None = []
        """The longest gap of each of the first steps. None once they are judged."""
        self._longest: list[Stall] = []
        self._count = self._stalled_step = 0
        self._recovery: Stall | None = None
        """The longest gap during a failure."""

    @property
    def normal_s(self) -> float | None:
        """The median of the recent gaps."""
        return statistics.median(self._gaps_s) if self._gaps_s else None

    @property
    def longest(self) -> list[Stall]:
        """The longest stalls, longest first. If there are any, no gap during a failure is longer than the first."""
        stalls = self._judged()
        if stalls and (recovery := self._recovery) and recovery.seconds > stalls[0].seconds:
            return [recovery, *(stall for stall in stalls if stall.step != recovery.step)][:KEPT]
        return stalls

    @property
    def count(self) -> int:
        """The number of all stalls."""
        return max(self._count + len(self._early_stalls()), len(self.longest))

    def note_recovery(self, step: int, gap_s: float, cause: str) -> None:
        """Record a gap during a failure, including the phases of the recovery, which ``add`` does not get."""
        if self._recovery is None or gap_s > self._recovery.seconds:
            self._recovery = Stall(step, gap_s, self.normal_s or 0.0, cause)

    def add(self, step: int, gap_s: float, cause: str) -> None:
        """Record that a group committed ``step`` this long after its previous commit."""
        early = self._early
        if early is not None and len(early) >= _EARLY_STEPS and step > early[-1].step:
            self._longest = self._judged()
            self._count = len(self._longest)
            self._early = None
        if self._early is not None:
            same = [stall for stall in self._early if stall.step == step]
            gap = max([*same, Stall(step, gap_s, 0.0, cause)], key=lambda stall: stall.seconds)
            self._early = sorted({*self._early, gap}.difference(same) | {gap}, key=lambda stall: stall.step)
        elif gap_s > NOISE_S and step != self._stalled_step:
            normal_s = self.normal_s or 0.0
            if gap_s > 2 * normal_s + NOISE_S:
                stalls = [*self._longest, Stall(step, gap_s, normal_s, cause)]
                self._longest = sorted(stalls, key=lambda stall: -stall.seconds)[:KEPT]
                self._count = self._count + 1
                self._stalled_step = step
        self._gaps_s.append(gap_s)

    def _judged(self) -> list[Stall]:
        return sorted([*self._longest, *self._early_stalls()], key=lambda stall: -stall.seconds)[:KEPT]

    def _early_stalls(self) -> list[Stall]:
        early = self._early or []
        stalls = list[Stall]()
        if len(early) > 1:
            for gap in early:
                normal_s = statistics.median_low(stall.seconds for stall in early if stall is not gap)
                if gap.seconds > 2 * normal_s + (WARM_UP_S if gap is early[0] else NOISE_S):
                    stalls.append(replace(gap, normal_step_s=normal_s))
        return stalls
