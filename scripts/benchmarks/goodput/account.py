"""Goodput accounting and its baseline, for ``bench goodput``. Pure: no processes or clocks."""

from __future__ import annotations

import random
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from benchmarks.systems.journal import Attempt

KILL_WINDOW_S = 0.5
"""Kills occur at a random time in this window, a few steps long."""


@dataclass(frozen=True, slots=True)
class Strike:
    """One kill of the schedule."""

    at_s: float
    """Since the start of the disturbed phase."""
    order: tuple[str, ...]
    """The victim is the first of these that is training."""


def schedule(names: Sequence[str], seconds: float, every_s: float, seed: int) -> list[Strike]:
    """Kills at intervals of ``every_s``, starting at ``every_s``; determined by the seed."""
    chance = random.Random(seed)
    strikes: list[Strike] = []
    while (at_s := (len(strikes) + 1) * every_s) < seconds:
        order = tuple(chance.sample(list(names), len(names)))
        strikes.append(Strike(at_s + chance.uniform(0.0, KILL_WINDOW_S), order))
    return strikes


@dataclass(frozen=True, slots=True)
class Committed:
    """A committed step."""

    time: float
    participants: int


def committed_steps(attempts: Iterable[Attempt]) -> list[Committed]:
    """Merge the groups' reports into one entry per step: its earliest commit time and its number of gradients."""
    steps: dict[int, Committed] = {}
    for one in attempts:
        if not one.committed or not one.participants:
            continue
        known = steps.get(one.step)
        time = one.time if known is None else min(one.time, known.time)
        steps[one.step] = Committed(time, max(one.participants, known.participants if known else 0))
    return sorted(steps.values(), key=lambda step: step.time)


@dataclass(slots=True)
class Absence:
    """A group that the bench has killed."""

    replica_id: str
    killed: float
    ready: float | None = None
    """When its new process finished importing and building the model."""
    in_sync: float | None = None
    """When it first contributed to a commit."""


@dataclass(frozen=True, slots=True)
class Part:
    """An interval of a run, on the monotonic clock."""

    start: float
    end: float

    @property
    def seconds(self) -> float:
        """Its length."""
        return self.end - self.start

    def batches(self, steps: Iterable[Committed]) -> int:
        """Batches committed in it."""
        return sum(step.participants for step in steps if self.start <= step.time < self.end)

    def timeline(self, steps: Iterable[Committed], tokens_per_batch: int) -> list[tuple[int, int]]:
        """(second, tokens committed) for every second."""
        bins = [0] * max(1, round(self.seconds))
        for step in steps:
            if self.start <= step.time < self.end:
                second = min(int(step.time - self.start), len(bins) - 1)
                bins[second] += step.participants * tokens_per_batch
        return list(enumerate(bins))

    def absent_s(self, absences: Iterable[Absence], until: str) -> float:
        """Group-seconds of this part from each kill until the victim's new process is "ready" or "in_sync"."""
        total = 0.0
        for one in absences:
            back = one.ready if until == "ready" else one.in_sync
            end = self.end if back is None else min(back, self.end)
            total += max(0.0, end - max(one.killed, self.start))
        return total


def corrected(share: float, absent_s: float, groups: int, seconds: float) -> float:
    """Rescale ``share`` from the undisturbed rate to the rate that the live groups could have reached.

    That is the undisturbed rate times (1 - absent group-seconds / all group-seconds). Only groups killed by the bench
    count as absent: a system gets no credit for healthy groups that it lets die or wait.
    """
    return share / (1.0 - absent_s / (groups * seconds))
