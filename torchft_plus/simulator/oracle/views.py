"""What the oracles see of the simulated processes."""

from __future__ import annotations

from dataclasses import dataclass, field

from lighthouse.common.messages import Process
from lighthouse.core.quorum_core import QuorumCore
from lighthouse.server.job import Job
from torchft_plus.manager.core.rank_core import RankCore
from torchft_plus.manager.core.step_core import StepCore
from torchft_plus.simulator.doubles.replica import Replica
from torchft_plus.simulator.network import Life


@dataclass(eq=False)
class RankView:
    """One rank."""

    name: str
    group: GroupView
    core: RankCore
    replica: Replica
    outcomes: int = 0
    replayed: bool = False
    """Its running step is the first after a replay."""
    unheeded_commits: int = 0
    """Commits since a bit flipped here, in which at least two other groups that are in sync took part."""


@dataclass(eq=False)
class GroupView:
    """One life of a replica group."""

    process: Process
    leader: Life
    started_ms: int
    core: StepCore | None = None
    ranks: dict[int, RankView] = field(default_factory=dict[int, RankView])
    ended: str | None = None
    """Why the first of its processes has ended."""
    hung: bool = False
    """One of its training threads stands still for ever."""
    stranded: bool = False
    """The Lighthouse lost its store, and a second run was founded without this group."""
    declared_dead: bool = False
    """Its exit was reported while it lived."""

    @property
    def alive(self) -> bool:
        """True while its leader lives."""
        return self.leader.alive


@dataclass(eq=False)
class LighthouseView:
    """The job in one life of a Lighthouse."""

    job: Job
    core: QuorumCore
    started_ms: int

    def replaced(self, process: Process) -> bool:
        """True if a newer process of the same name was accepted here."""
        reason = self.core.gone_because(process) or ""
        return "replaced by" in reason or "another incarnation" in reason

    def released(self, process: Process) -> bool:
        """True if ``process`` was let go in good order: what it holds is its own affair now."""
        return "left in good order" in (self.core.gone_because(process) or "")

    def counts(self, process: Process) -> bool:
        """True if ``process`` is here and gives up the last quorum."""
        return any(view.process == process and view.asked for view in self.core.view(0).peers)

    def connected(self, process: Process) -> bool:
        """True if ``process`` has an open session here."""
        return any(key[0] == process for key in self.job.sessions)
