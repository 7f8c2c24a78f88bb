"""The events that the restart policy receives, and the effects that it returns."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from lighthouse.history.summary import End as End
from torchft_plus.core.config.restarts import RestartOptions
from torchft_plus.core.launch.policy.faults import Fault
from torchft_plus.core.launch.policy.host_status import HostAvailability, Offer


@dataclass(frozen=True, slots=True)
class Limits:
    """The run file's restart settings."""

    restarts: RestartOptions
    stop_grace_ms: int
    min_replicas: int
    busy_timeout_ms: int
    standby_needs_memory: bool = False
    """A standby can build its model only when its predecessor is gone and has freed the device."""
    hosts_per_replica: int = 1
    offer: Offer = field(default_factory=Offer)
    """What the backend can do with the run's hosts."""


@dataclass(frozen=True, slots=True)
class RankExited:
    """A rank is exiting or gone."""

    replica_id: str
    rank: int
    status: int
    """Its exit status, or the negative signal number."""
    finished: bool
    """Whether the group has done all the work of the run."""
    injected: bool
    """Whether a fault was injected into this incarnation."""
    alone: bool = True
    """Whether the group's other ranks are alive, as far as is known."""
    is_behind: bool = False
    """Whether other groups have committed later steps."""
    fault: Fault | None = None
    has_lost_folder: bool = False
    """Whether a rank has reported that another launch has the run's checkpoint folder."""
    must_reload: bool = False
    """Whether the group was ordered to exit, so that its restart loads the checkpoint. That counts against no budget."""


@dataclass(frozen=True, slots=True)
class GroupGone:
    """All ranks of a group have been reaped, after a ``RankExited`` for each, or their host is lost."""

    replica_id: str
    injected: bool


@dataclass(frozen=True, slots=True)
class Progressed:
    """A group's current incarnation has contributed to a step that the group had not reached before."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class Finishing:
    """A group's current incarnation has reached the end of training, or a later step has shown that it had not."""

    replica_id: str
    at_end: bool = True
    """Whether it has no more steps to take."""
    completed: bool = False
    """Whether it has also shut its Manager down, after the run's newest step."""
    is_replaced: bool = False
    """It was awaited only as the writer, and another group has taken that role."""


@dataclass(frozen=True, slots=True)
class Busy:
    """A group has started or finished a save or a validation."""

    replica_id: str
    begins: bool


@dataclass(frozen=True, slots=True)
class LastHolder:
    """A group has left with the newest state, and no group trains on. It saves, or waits for the one that does."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class Hung:
    """The watchdog has seen no progress in a group's current incarnation for too long."""

    replica_id: str
    reason: str
    rank: int = 0
    """The rank that is stuck, if that is known."""
    injected: bool = False
    fault: Fault | None = None


@dataclass(frozen=True, slots=True)
class StandbyExited:
    """A rank of a group's standby has exited, and the supervisor has killed its other ranks."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class StopRequested:
    """Stop the run gracefully. A second request kills the groups."""

    reason: str


@dataclass(frozen=True, slots=True)
class Unwound:
    """After a ``ReplaceRank``, all surviving ranks have left the previous incarnation."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class Drained:
    """An operator has asked a group to leave its hosts."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class HostUp:
    """A host's agent has connected, and can start ranks."""

    host: str


@dataclass(frozen=True, slots=True)
class HostLost:
    """A host is dead, or is unreachable while the run continues without it. Its ranks count as lost."""

    host: str
    injected: bool = False


@dataclass(frozen=True, slots=True)
class HostAdded:
    """The backend has added a host to the run. It is a spare, and its agent is expected."""

    host: str


@dataclass(frozen=True, slots=True)
class HostReleased:
    """The backend has given back a spare, or a host that the run no longer uses."""

    host: str


@dataclass(frozen=True, slots=True)
class HostDistrusted:
    """The host's machine was at fault in this many of the training's earlier launches."""

    host: str
    faults: int


@dataclass(frozen=True, slots=True)
class HostObserved:
    """The scheduler's word on a host has changed."""

    host: str
    availability: HostAvailability = HostAvailability.PRESENT
    node: str = ""


@dataclass(frozen=True, slots=True)
class Scale:
    """An operator wants ``replicas`` groups. The policy emits an ``answer`` with this ``id``."""

    id: str
    replicas: int
    blocker: str = ""
    """Why the number of groups cannot change, if the supervisor knows a reason."""
    least: int = 1
    """The trainers' own ``min_replica_size``."""
    out_of_sync: frozenset[str] = frozenset()
    """The groups that the logs show to be frozen, evicted or behind. Their processes may still be running."""
    warning: str = ""
    """Added to the answer if the order is accepted."""


@dataclass(frozen=True, slots=True)
class Slow:
    """A group has been slow for ``launch.slow_after_s``."""

    replica_id: str
    factor: float
    """Its compute time, as a multiple of a typical group's."""
    is_dispensable: bool
    """Whether the others would train on more samples per second without it."""
    blocker: str = ""
    least: int = 1
    out_of_sync: frozenset[str] = frozenset()
    """These three are as in ``Scale``."""


@dataclass(frozen=True, slots=True)
class Suspected:
    """A group's current incarnation has failed a link test. The fields are those of the Lighthouse's event ``suspect``."""

    replica_id: str
    ranks: tuple[int, ...]
    failures: int
    proven: bool
    alone: bool
    others_hold_state: bool
    broken_quorums: int = 0


@dataclass(frozen=True, slots=True)
class Cleared:
    """A group's current incarnation has passed a link test, and may rejoin."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class Prepare:
    """Kill a group's standby. With ``starts``, start a new one, even if the run file asks for none."""

    replica_id: str
    starts: bool = True


@dataclass(frozen=True, slots=True)
class Renew:
    """Replace a group's incarnation with a successor, if it can get one. The hosts that it leaves become spares."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class Retire:
    """Make a group's incarnation leave after its step, so that its standby takes over."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class DrainWanted:
    """An operator wants a group off its hosts. The policy's ``answer`` with this ``id`` says whether it gets a successor."""

    id: str
    replica_id: str
    in_sync: bool = True


@dataclass(frozen=True, slots=True)
class Notice:
    """A host will be taken away in ``within_ms``."""

    host: str
    within_ms: int


@dataclass(frozen=True, slots=True)
class TookOver:
    """A group's successor is in a quorum without its predecessor."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class SuccessorExited:
    """A rank of a group's successor has exited before it took over, or its host is lost."""

    replica_id: str
    reason: str


@dataclass(frozen=True, slots=True)
class PredecessorGone:
    """The incarnation that a ``PromoteSuccessor`` replaced has exited, or is being killed."""

    replica_id: str


PolicyEvent = (
    Prepare
    | Renew
    | Retire
    | DrainWanted
    | Notice
    | TookOver
    | SuccessorExited
    | PredecessorGone
    | RankExited
    | GroupGone
    | Progressed
    | Finishing
    | Busy
    | LastHolder
    | Hung
    | StandbyExited
    | Unwound
    | Drained
    | HostUp
    | HostLost
    | HostAdded
    | HostReleased
    | HostDistrusted
    | HostObserved
    | Scale
    | Slow
    | Suspected
    | Cleared
    | StopRequested
)


@dataclass(frozen=True, slots=True)
class Start:
    """Start all ranks of a group on its ``hosts``, as a new incarnation."""

    replica_id: str
    hosts: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class StartStandby:
    """Start a group's next incarnation alongside the current one. It waits until it is promoted."""

    replica_id: str
    hosts: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Promote:
    """Make the standby the current incarnation. The previous one's ranks may still be dying, but cause no more events."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class ReplaceRank:
    """Start a new incarnation with a new process for ``rank``, and the existing processes for the other ranks."""

    replica_id: str
    rank: int


@dataclass(frozen=True, slots=True)
class KillStandby:
    """Send SIGKILL to all ranks of a group's standby. They cause no more events."""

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
class BlockHosts:
    """Report ``HostLost`` for each host on which a killed rank of the group is left, and ``HostUp`` once it has gone."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class Forget:
    """Drop a group's last incarnation, whose hosts may now get another group."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class Recheck:
    """Run ``launch.host_check`` on a host that has become a spare, and report ``HostUp`` if it passes."""

    host: str


@dataclass(frozen=True, slots=True)
class ReplaceHost:
    """Ask the scheduler for another instance of a host, and report ``HostUp`` when its agent has connected."""

    host: str
    reason: str


@dataclass(frozen=True, slots=True)
class Say:
    """Show a message to the user."""

    text: str


@dataclass(frozen=True, slots=True)
class Emit:
    """Write a line into the launcher's event log."""

    kind: str
    fields: dict[str, Any]


@dataclass(frozen=True, slots=True)
class StartSuccessor:
    """Start a group's next incarnation on other ``hosts``, while the current one trains."""

    replica_id: str
    hosts: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class PromoteSuccessor:
    """Make the successor the current incarnation. The previous one causes no more events, except ``PredecessorGone``."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class KillSuccessor:
    """Send SIGKILL to all ranks of a group's successor. They cause no more events."""

    replica_id: str


@dataclass(frozen=True, slots=True)
class GiveOrder:
    """Have the Lighthouse make a group leave ("leave"), or all groups with a checkpoint ("stop")."""

    order: str
    replica_id: str


PolicyEffect = (
    StartSuccessor
    | PromoteSuccessor
    | KillSuccessor
    | GiveOrder
    | Start
    | StartStandby
    | Promote
    | ReplaceRank
    | KillStandby
    | Terminate
    | Kill
    | BlockHosts
    | Forget
    | Recheck
    | ReplaceHost
    | Say
    | Emit
    | End
)
