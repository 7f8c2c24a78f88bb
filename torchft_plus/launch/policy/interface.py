"""What the restart policy is told, and what it answers."""

from __future__ import annotations

from dataclasses import dataclass

from lighthouse.history.summary import End as End
from torchft_plus.config.restarts import RestartOptions


@dataclass(frozen=True, slots=True)
class Limits:
    """What the run file says about restarts."""

    restarts: RestartOptions
    stop_grace_ms: int
    min_replicas: int
    busy_timeout_ms: int
    standby_needs_memory: bool = False
    """A standby can build its model only when its predecessor is gone and has freed the device."""
    hosts_per_replica: int = 1


@dataclass(frozen=True, slots=True)
class RankExited:
    """A rank is exiting or gone."""

    replica_id: str
    rank: int
    status: int
    """Its exit status, or the negative signal number."""
    finished: bool
    """All the work of the run is done."""
    injected: bool
    """A fault was injected into this life of the group."""
    alone: bool = True
    """As far as is known, the other ranks of the group live."""


@dataclass(frozen=True, slots=True)
class GroupGone:
    """All ranks of a group have been reaped, after a ``RankExited`` for each, or their host is lost."""

    replica_id: str
    injected: bool


@dataclass(frozen=True, slots=True)
class Progressed:
    """The current life of a group has contributed to a step that the group had not reached before."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class Busy:
    """A group begins to save or validate, or has done so."""

    replica_id: str
    begins: bool


@dataclass(frozen=True, slots=True)
class StandbyExited:
    """A rank of a group's standby has ended, and the shell has killed its other ranks."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class StopRequested:
    """Everything is to end in good order; at the second request, by force."""

    reason: str


@dataclass(frozen=True, slots=True)
class Unwound:
    """After a ``ReplaceRank``, all ranks that were kept have left their last life."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class Drained:
    """An operator has told a group to leave its hosts."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class HostUp:
    """The agent of a host is there, and can start ranks."""

    host: str


@dataclass(frozen=True, slots=True)
class HostLost:
    """A host is dead, or out of reach while the run goes on without it. What ran on it is given up."""

    host: str
    injected: bool = False


PolicyEvent = (
    RankExited
    | GroupGone
    | Progressed
    | Busy
    | StandbyExited
    | Unwound
    | Drained
    | HostUp
    | HostLost
    | StopRequested
)


@dataclass(frozen=True, slots=True)
class Start:
    """Start all ranks of a group on its ``hosts``, as a new incarnation."""

    replica_id: str
    hosts: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StartStandby:
    """Start the next incarnation of a group beside the present one, to wait until it is promoted."""

    replica_id: str
    hosts: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Promote:
    """The standby becomes the group's life. Ranks of the last life may still be dying; no event tells of them any more."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class ReplaceRank:
    """A new incarnation begins, of a new process for ``rank`` and the present ones of the other ranks."""

    replica_id: str
    rank: int


@dataclass(frozen=True, slots=True)
class KillStandby:
    """Send SIGKILL to all ranks of a group's standby. No event tells of them any more."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class Terminate:
    """Send SIGTERM to all ranks of a group that still run."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class Kill:
    """Send SIGKILL to all ranks of a group that still run."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class Say:
    """Show a sentence to the user."""

    text: str


@dataclass(frozen=True, slots=True)
class Emit:
    """Write a line into the launcher's event log."""

    kind: str
    fields: dict[str, str]


PolicyEffect = (
    Start | StartStandby | Promote | ReplaceRank | KillStandby | Terminate | Kill | Say | Emit | End
)
