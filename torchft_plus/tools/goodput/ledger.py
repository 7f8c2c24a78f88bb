"""Accounts for a run's committed steps, lost steps and waiting time."""

from __future__ import annotations

import math
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class Account:
    """The result of one run under one policy."""

    goodput: float
    """Committed samples, divided by those of a run without failures in which all groups compute."""
    steps: int
    """Steps that were committed and not rolled back."""
    lost_steps: float
    """Steps that healthy groups computed, but that were never committed or were rolled back."""
    stall_s: float
    """Seconds beyond the normal time of all computed steps: waits, and the longer steps of a constant batch."""
    failures: int
    """The number of group failures."""
    total_losses: int
    """How often all groups lost the state, so that the run resumed from a checkpoint."""
    seconds_with: tuple[float, ...]
    """The time spent with k contributing groups, indexed by k."""


@dataclass(slots=True)
class Ledger:
    """The counters of one run. Call ``commit`` in time order."""

    replicas: int
    checkpoint_steps: int
    steps: int = 0
    weighted: float = 0
    """Sum of the batches of each step. A batch is what one group computes in a normal step."""
    since_checkpoint: float = 0
    """The part of ``weighted`` that is in no checkpoint yet."""
    lost_steps: float = 0.0
    stall_s: float = 0.0
    failures: int = 0
    total_losses: int = 0
    seconds_with: list[float] = field(default_factory=list[float])
    _since_s: float = 0.0

    def __post_init__(self) -> None:
        self.seconds_with = [0.0] * (self.replicas + 1)

    def commit(self, steps: int, batches: float) -> None:
        """Commit ``steps`` consecutive steps. Checkpoints are written at multiples of ``checkpoint_steps``."""
        saved = (self.steps + steps) // self.checkpoint_steps * self.checkpoint_steps
        unsaved = self.steps + steps - saved
        if saved > self.steps:
            self.since_checkpoint = 0
        self.since_checkpoint += batches * min(steps, unsaved)
        self.steps += steps
        self.weighted += steps * batches

    def roll_back(self) -> None:
        """Go back to the last checkpoint."""
        saved = self.steps // self.checkpoint_steps * self.checkpoint_steps
        self.lost_steps += self.steps - saved
        self.weighted -= self.since_checkpoint
        self.steps = saved
        self.since_checkpoint = 0

    def take_back(self, steps: int) -> None:
        """Roll back ``steps`` more steps of all groups, because their checkpoint was incomplete."""
        self.lost_steps += steps
        self.weighted -= steps * self.replicas
        self.steps -= steps

    def note_time(self, now_s: float, contributors: int) -> None:
        """Attribute the time since the last call to ``contributors`` contributing groups."""
        self.seconds_with[contributors] += now_s - self._since_s
        self._since_s = now_s

    def account(self, duration_s: float, step_s: float) -> Account:
        """The result of a run of ``duration_s``."""
        undisturbed = whole(duration_s, step_s) * self.replicas
        return Account(
            goodput=self.weighted / undisturbed,
            steps=self.steps,
            lost_steps=self.lost_steps,
            stall_s=self.stall_s,
            failures=self.failures,
            total_losses=self.total_losses,
            seconds_with=tuple(self.seconds_with),
        )


def whole(duration_s: float, unit_s: float) -> int:
    """Return how many whole units fit into the duration, allowing for rounding errors."""
    return max(0, math.floor(duration_s / unit_s + 1e-9))
