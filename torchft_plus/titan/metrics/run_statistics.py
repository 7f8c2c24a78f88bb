"""Cumulative statistics of a run, which every group derives from the committed steps. No I/O.

``ft/goodput`` counts as lost the time of absent groups, skipped steps, all time between a checkpoint and the resume from it,
and the excess of any step whose time per token is over 1.5 times the median of the last 15. Clock skew between hosts adds
an error of the same size. With a constant batch, an absent group costs the time by which it lengthens the steps.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime
from statistics import median_low

from lighthouse.history.slowdown import longest_stretch, without_absence
from torchft_plus.core.manager.training.outcome import StepOutcome

# Names of step scalars. All but the first are sent only when there is something to report.
BATCHES = "ft/batches"
CLOCK = "ft/clock"
HEALS = "ft/heals"
HEAL_SECONDS = "ft/heal_seconds"
REFUSALS = "ft/refusals"

_USUAL_OF_STEPS = 15
_STALL_FACTOR = 1.5


@dataclass(slots=True)
class RunStatistics:
    """The run's counters. Joiners receive them and checkpoints store them, so they survive a process restart.

    Times are wall-clock seconds, because the values move between hosts.
    """

    run_id: str = ""
    """The time of the run's first commit, on which the groups agree by taking the mean of their clocks."""
    start_id: str = ""
    """Distinguishes this start of the run from those before a resume. Empty until its first commit."""
    start_step: int = 0
    """The step that this start resumed from."""
    contributors: int = 0
    """The groups that have contributed to the last step."""
    most_contributors: int = 0
    """The most groups that have contributed to one step since this start. Goodput is relative to that many."""
    quorum_id: int = 0
    quorums: int = 0
    """Number of quorums so far. Quorum ids are too large for a chart's 32-bit values."""
    skips: int = 0
    refusals: int = 0
    heal_seconds: float = 0.0
    batches: int = 0
    """Number of batches that were trained on, out of the sum of all data positions."""
    tokens: float = 0.0
    committed_at: float | None = None
    """The time of the last commit, or None before the run's first."""
    elapsed_s: float = 0.0
    useful_s: float = 0.0
    """The part of ``elapsed_s`` that counts towards goodput."""
    since_failure_s: float = 0.0
    costs: list[float] = field(default_factory=list[float])
    """Group-seconds per token in the most recent steps. This is independent of the number of groups."""

    def commit(self, outcome: StepOutcome, quorum_id: int, tokens: float, now: float) -> None:
        """Record a committed step, in which all groups together processed ``tokens`` tokens."""
        scalars = outcome.scalars
        seconds = 0.0 if self.committed_at is None else max(0.0, now - self.committed_at)
        lost_group = outcome.contributors < self.contributors
        was_repeated_in_new_quorum = outcome.retries > 0 and quorum_id != self.quorum_id
        failed = lost_group or was_repeated_in_new_quorum
        if CLOCK in scalars:  # The groups send it until a start has its first commit.
            began = datetime.fromtimestamp(scalars[CLOCK] / outcome.contributors, UTC)
            self.start_id = f"{began:%Y%m%d-%H%M%S-%f}"
            self.start_step = outcome.head.step - 1
            self.run_id = self.run_id or self.start_id
            self.most_contributors = 0
            failed = True
        if quorum_id != self.quorum_id:
            self.quorums += 1
        self.contributors = outcome.contributors
        self.quorum_id = quorum_id
        self.committed_at = now
        self.most_contributors = max(self.most_contributors, outcome.contributors)
        self.elapsed_s += seconds
        self.since_failure_s = 0.0 if failed else self.since_failure_s + seconds
        self.refusals += round(scalars.get(REFUSALS, 0.0))
        if HEALS in scalars:
            self.heal_seconds = scalars[HEAL_SECONDS] / scalars[HEALS]
        if not outcome.applied:
            self.skips += 1
            return
        self.batches += round(scalars.get(BATCHES, 0.0))
        self.tokens += tokens
        if seconds and tokens:
            cost = self._cost(outcome, tokens, seconds)
            self.costs = [*self.costs, cost][-_USUAL_OF_STEPS:]
            usual = median_low(self.costs)
            # Of a step that has stalled, only the usual time counts as useful.
            useful_cost = usual if cost > _STALL_FACTOR * usual else cost
            self.useful_s += useful_cost * tokens / self.most_contributors

    def _cost(self, outcome: StepOutcome, tokens: float, seconds: float) -> float:
        """Return the step's group-seconds per token, without the waits for groups that stand in for an absent one."""
        groups = self.most_contributors
        if not outcome.micro_batches or outcome.contributors == groups:
            return seconds * outcome.contributors / tokens
        usual_s = median_low(self.costs or [0.0]) * tokens / groups
        stretch = longest_stretch(outcome.micro_batches, outcome.contributors, groups)
        return without_absence(seconds, usual_s, stretch) * groups / tokens

    def values(self, batches_read: int) -> dict[str, float]:
        """Return the values to log. ``batches_read`` is the sum of all committed data positions."""
        return {
            "ft/contributors": self.contributors,
            "ft/quorums": self.quorums,
            "ft/skips": self.skips,
            "ft/refusals": self.refusals,
            "ft/batches_lost": batches_read - self.batches,
            "ft/goodput": self.useful_s / self.elapsed_s if self.elapsed_s else 1.0,
            "ft/seconds_since_failure": self.since_failure_s,
            "ft/heal_seconds": self.heal_seconds,
        }
