"""Settings, events and effects of the quorum core: plain values."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from lighthouse.common.messages import (
    Down,
    Fault,
    Finish,
    Heartbeat,
    Hello,
    LinkTested,
    Position,
    Prepared,
    Probed,
    Process,
    Quorum,
    QuorumRequest,
)
from lighthouse.common.timeouts import Timeouts

_RECONNECT_MS = 100
"""The wait for a group to reconnect to the Lighthouse. Then it is evicted."""
_RESTART_GRACE_MS = 3_000
"""The wait for a group to return after the Lighthouse or all groups were away. Then it is evicted. On Kubernetes it gets
``timeout_ms`` / 12 more.
"""
_BOUNDARY_MS = 200
"""The wait for members to finish a step before a quorum change."""


@dataclass(frozen=True, slots=True)
class CoreConfig:
    """Operator settings of the quorum core. All times are in milliseconds.

    Raises:
        ValueError: If a value is out of range.
    """

    min_replicas: int = 1
    """The minimum number of members in a quorum."""
    expected_replicas: int | None = None
    """The first quorum forms as soon as this many replicas have asked.

    Default: the ``starting_groups`` of their hellos, or else ``min_replicas``, if 2 or more.
    """
    join_timeout_ms: int = 60_000
    """How long a round waits for the requests of connected processes, counted from the first quorum request."""
    restart_timeout_ms: int = 60_000
    """How long to wait for all known replicas after a total loss, before continuing without the missing ones."""
    reconnect_grace_ms: int = _RECONNECT_MS
    """A process that reconnects within this time after its stream broke is not lost."""
    restart_grace_ms: int = _RESTART_GRACE_MS
    """The reconnect grace after the Lighthouse starts or was paused. Must exceed a client's longest backoff."""
    boundary_grace_ms: int = _BOUNDARY_MS
    """Time from the first quorum request at a step boundary until the remaining members are revoked immediately."""
    alone_at_once: bool = False
    """Form the first quorum as soon as all connected processes have asked, even if ``min_replicas`` is 1."""
    never_wait_for_lost: bool = False
    """Never wait for a lost or overdue member, even if it alone holds the state or the whole quorum is silent.

    This is for torchft's managers, which recover their state themselves. P1 and P2 do not apply to them.
    """
    timeouts: Timeouts = field(default_factory=Timeouts)

    def __post_init__(self) -> None:
        if self.min_replicas < 1:
            raise ValueError(f"min_replicas is {self.min_replicas}: give 1 or more")
        if self.expected_replicas is not None and self.expected_replicas < self.min_replicas:
            raise ValueError(
                f"expected_replicas ({self.expected_replicas}) is less than min_replicas ({self.min_replicas}): "
                "raise expected_replicas, or lower min_replicas"
            )
        for name in ("join_timeout_ms", "restart_timeout_ms", "reconnect_grace_ms", "boundary_grace_ms"):
            if getattr(self, name) < 0:
                raise ValueError(f"{name} is {getattr(self, name)}: give 0 or more")

    @property
    def certainly_gone_ms(self) -> int:
        """Silence after which a member must have stopped by its own clock, allowing for 1% drift (rule L5)."""
        # Both sides count whole milliseconds, and the member still runs during the last millisecond of its limit.
        return math.ceil(1.01 * (self.timeouts.outage_limit_ms + 1)) + 1


@dataclass(frozen=True, slots=True)
class FinishedRun:
    """A run whose output is written (rule L15)."""

    quorum_id: int
    """The id of its last quorum."""
    step: int
    missed: Mapping[str, int] = field(hash=False)
    """By ``Identity.launch``, the last attempt of each group that has not finished."""


@dataclass(frozen=True, slots=True)
class Offender:
    """The evidence against a group that has broken quorums (rule L19)."""

    replica_id: str
    machines: str
    """A digest of the address and the names of the machines on which it did so."""
    broken_quorums: int = 0
    partners: tuple[str, ...] = ()
    """The first few groups with which its link tests have failed."""
    is_proven: bool = False
    is_on_probation: bool = False
    probation_ms: int = 0
    """For how long it must pass every test in its present or next probation; 0 until it has had one."""


@dataclass(frozen=True, slots=True)
class Record:
    """The state that is stored across restarts of the Lighthouse (rule L1)."""

    epoch: int
    q_last: Quorum | None
    ended: bool = False
    """All members of ``q_last`` have left gracefully, so the job's next run need not wait for them."""
    gone: tuple[tuple[Process, str], ...] = ()
    """Members of ``q_last`` that will never act again, and why."""
    finished: FinishedRun | None = None
    """The last run that has finished."""
    offenders: tuple[Offender, ...] = ()


# --- events ---------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Connected:
    """A process opened a stream and sent its hello. ``session`` increases with each connection of a process."""

    process: Process
    session: int
    hello: Hello


@dataclass(frozen=True, slots=True)
class Received:
    """A message arrived on a stream."""

    process: Process
    session: int
    message: QuorumRequest | Heartbeat | Fault | Probed | Prepared | LinkTested


@dataclass(frozen=True, slots=True)
class Ponged:
    """A process answered a ping."""

    process: Process
    session: int


@dataclass(frozen=True, slots=True)
class Disconnected:
    """A stream broke or ended."""

    process: Process
    session: int


@dataclass(frozen=True, slots=True)
class ExitSeen:
    """A launcher or an operator reported that this process exited. An empty incarnation means the current one."""

    process: Process
    finish: Finish | None = None
    """Set if the process itself reports that its script has succeeded."""


@dataclass(frozen=True, slots=True)
class FinishingGroupHeard:
    """A process has told the barrier service that it has finished training, and holds ``step``. See ``FinishingGroups``."""

    process: Process
    step: int


@dataclass(frozen=True, slots=True)
class FinishingGroupDisconnected:
    """The stream of such a process to the barrier service has ended."""

    process: Process


@dataclass(frozen=True, slots=True)
class Resumed:
    """The Lighthouse itself was paused, so streams may have broken although their processes are healthy."""


Event = (
    Connected
    | Received
    | Ponged
    | Disconnected
    | ExitSeen
    | FinishingGroupHeard
    | FinishingGroupDisconnected
    | Resumed
)


# --- effects, to be carried out in order ------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Store:
    """Write the record if the stored epoch is ``expected_epoch`` (None: nothing is stored), else stop permanently.

    No later effect may be carried out before the write is durable.
    """

    expected_epoch: int | None
    record: Record


@dataclass(frozen=True, slots=True)
class Send:
    """A message for one process, on this session only."""

    process: Process
    session: int
    message: Down


@dataclass(frozen=True, slots=True)
class SendPing:
    """Ping the process to check that it is alive. A ``Ponged`` event is the answer."""

    process: Process
    session: int


@dataclass(frozen=True, slots=True)
class Close:
    """Close this session after the messages already sent on it."""

    process: Process
    session: int
    reason: str


@dataclass(frozen=True, slots=True)
class Emit:
    """Log ``text``. If ``kind`` is not empty, also write an event to the event log."""

    text: str
    kind: str = ""
    fields: dict[str, Any] = field(default_factory=dict[str, Any])


@dataclass(frozen=True, slots=True)
class NewRun:
    """Start a new history: what follows belongs to another run (rule L16)."""


Effect = Store | Send | SendPing | Close | Emit | NewRun


# --- status ------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class PeerView:
    """One process as the Lighthouse sees it."""

    process: Process
    connected: bool
    asked: bool
    state: str
    position: Position | None
    address: str
    silent_ms: int


@dataclass(frozen=True, slots=True)
class JobView:
    """One job as the Lighthouse sees it."""

    epoch: int
    quorum: Quorum | None
    round: str
    waiting: str
    peers: tuple[PeerView, ...]
    story: tuple[str, ...]
    late: tuple[str, ...] = ()
    """See ``Runs.late_groups``."""
