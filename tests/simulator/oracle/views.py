"""The oracles' views of the simulated processes."""

from __future__ import annotations

from dataclasses import dataclass, field

from lighthouse.common.messages import Head, Process
from lighthouse.core.quorum_core import QuorumCore
from lighthouse.server.job import Job
from simulator.doubles.replica import Replica
from simulator.network import Life
from torchft_plus.core.manager.protocol.rank_core import RankCore
from torchft_plus.core.manager.protocol.step_core import StepCore


@dataclass(eq=False)
class RankView:
    """One rank."""

    name: str
    group: GroupView
    core: RankCore
    replica: Replica
    outcomes: int = 0
    replayed: bool = False
    """True if the current step is the first after a replay."""
    took_every_step: bool = True
    """False once it has loaded a checkpoint or fetched the state."""
    unheeded_commits: int = 0
    """Commits since a bit flipped here, in which at least two other groups that are in sync took part."""


@dataclass(eq=False)
class GroupView:
    """One incarnation of a replica group."""

    process: Process
    lives: list[Life]
    started_ms: int
    core: StepCore | None = None
    ranks: dict[int, RankView] = field(default_factory=dict[int, RankView])
    ended: str | None = None
    """The exit reason of the group's first process to exit."""
    hung: bool = False
    """True if one of the group's training threads hangs forever."""
    hung_ranks: set[int] = field(default_factory=set[int])
    """The ranks that hang at a place that ``Trainer.hangs_in`` has chosen."""
    drained_at: Head | None = None
    """The group's head when an operator's order to drain arrived; None if there was none, or it had no quorum yet."""
    drained_as_joiner: bool = False
    """The group did not hold the state when that order arrived. It then leaves, even if the state arrives meanwhile."""
    preempted: bool = False
    gave_up: bool = False
    """True once the Lighthouse has told it to save and leave (rule L18)."""
    stranded: bool = False
    """True if the Lighthouse lost its store and started a second run without this group."""
    declared_dead: bool = False
    """True if the group's exit was reported while it was still running."""

    @property
    def leader(self) -> Life:
        """The process of rank 0."""
        return self.lives[0]

    @property
    def alive(self) -> bool:
        """True while the group's leader is running."""
        return self.leader.alive


@dataclass(eq=False)
class LighthouseView:
    """The job in one Lighthouse process."""

    job: Job
    core: QuorumCore
    started_ms: int
    greeted: set[tuple[Process, int]] = field(default_factory=set[tuple[Process, int]])
    """The sessions whose hello has reached the core. One that opens while a decision is being stored is too late for it."""

    def replaced(self, process: Process) -> bool:
        """Return True if this Lighthouse accepted a newer process with the same replica id."""
        reason = self.core.gone_because(process) or ""
        return "replaced by" in reason or "another incarnation" in reason

    def released(self, process: Process) -> bool:
        """Return True if ``process`` left gracefully, so that its state no longer counts."""
        return "left in good order" in (self.core.gone_because(process) or "")

    def counts(self, process: Process) -> bool:
        """Return True if ``process`` is present and has asked for a new quorum."""
        return any(view.process == process and view.asked for view in self.core.view(0).peers)

    def connected(self, process: Process) -> bool:
        """Return True if ``process`` has an open session with this Lighthouse."""
        return any(key[0] == process and key in self.greeted for key in self.job.sessions)
