"""What the restart policy knows about one replica group. Pure."""

from __future__ import annotations

from dataclasses import dataclass, field
from enum import Enum

from torchft_plus.launch.policy.budgets import Budget, Host


class Phase(Enum):
    """Where a group is."""

    WAITING = "waiting to start"
    WAITING_FOR_HOST = "waiting for a host"
    RUNNING = "running"
    STOPPING = "asked to end"
    KILLED = "killed"
    FINISHED = "finished"
    STOPPED = "stopped with the run"
    GIVEN_UP = "given up"


WAITS = (Phase.WAITING, Phase.WAITING_FOR_HOST)
AT_WORK = (Phase.RUNNING, Phase.STOPPING)
ENDED = (Phase.FINISHED, Phase.STOPPED, Phase.GIVEN_UP)


@dataclass(slots=True)
class Life:
    """What the policy knows about one incarnation of a group."""

    progressed: bool = False
    unwinding: bool = False
    """It has taken over ranks of the last life, which have not all left that life yet."""
    drained: bool = False
    not_reproducible: bool = False
    """It contributes one step before it ends with status 80, so no budget would ever stop the restarts."""
    busy_until_ms: int = 0
    """The end of the run does not cut a save or a validation short before this time."""
    ended_ranks: dict[int, bool] = field(default_factory=dict[int, bool])
    """The ranks that ended with status 0, and whether each had done all the work of the run."""


@dataclass(slots=True)
class SupervisedGroup:
    """One replica group."""

    replica_id: str
    hosts: list[Host]
    budget: Budget
    suspect: Host
    """That of its hosts on which its last failure began."""
    phase: Phase = Phase.WAITING
    until_ms: int | None = 0
    """When the phase expires. RUNNING does so only while ranks unwind, once one has ended, or after another group has."""
    failures: int = 0
    """Failures in a row without progress."""
    moved: bool = False
    """It has moved to another host since its last progress. If it gets nowhere there, the hosts are not to blame."""
    has_standby: bool = False
    standby_failures: int = 0
    """Standbys that have ended by themselves since the last promotion."""
    has_trained: bool = False
    """Some life has made progress, so what looks like a wrong configuration later is a passing trouble."""
    refused: bool = False
    """Its last life trained and then ended with status 2. If every group did, the script itself was refused."""
    life: Life = field(default_factory=Life)

    @property
    def host_names(self) -> tuple[str, ...]:
        """In the order of its ranks."""
        return tuple(host.name for host in self.hosts)

    @property
    def trains(self) -> bool:
        """True if its present life has contributed to a new step."""
        return self.phase is Phase.RUNNING and self.life.progressed

    def deadline_ms(self) -> int | None:
        """When the phase expires, allowing for a save or a validation."""
        if self.until_ms is not None and self.phase in AT_WORK:
            return max(self.until_ms, self.life.busy_until_ms)
        return self.until_ms
