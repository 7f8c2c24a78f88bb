"""What the Lighthouse knows of one process. docs/protocol.md has the diagram of its states."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from lighthouse.common.messages import (
    Head,
    Hello,
    Member,
    Position,
    Process,
    Progress,
    Quorum,
    QuorumRequest,
    Revoke,
)

NOWHERE = Position(0, Head(), progress=Progress(counter=-1))
"""The position of a process that has not said hello. Whatever it says first counts as a movement."""


class Liveness(Enum):
    """Whether a process can be reached, and if not, how long it is waited for (rule L6)."""

    EXPECTED = auto()
    """A stored or reported quorum names it, and it has not connected to this Lighthouse yet."""
    OPENING = auto()
    """Its stream is open, but it has not completed the handshake. If the stream ends now, it has not failed."""
    PRESENT = auto()
    """It has completed the handshake on its stream."""
    BROKEN = auto()
    """Its stream has ended, and it has a short time to open another."""
    UNHEARD = auto()
    """It is silent while every member is. The Lighthouse may be cut off itself, so it does not judge yet."""
    LOST = auto()
    """No round waits for it, but it may come back."""


_CONNECTED = (Liveness.OPENING, Liveness.PRESENT)


@dataclass(slots=True, eq=False)
class Peer:
    """The one accepted process of a replica_id."""

    process: Process
    address: str
    heard_ms: int
    """When its last message came, or when its stream broke."""
    moved_ms: int
    """When its training thread was last seen to move."""
    liveness: Liveness = Liveness.EXPECTED
    lost_because: str | None = None
    back_by_ms: int | None = None
    """Its deadline to reconnect after a silence of all or an unfinished handshake. Each handshake earns one."""
    suspected: bool = False
    """A fault of the quorum in force names it, so it is lost as soon as its stream is broken."""
    position: Position = NOWHERE
    waiting_since_ms: int | None = None
    """Since when its training thread has been waiting for others."""
    overdue: bool = False
    """Others have waited too long for its training thread. That says nothing about its stream, and outlasts it."""
    had_quorum: bool = False
    """It was in a quorum, so its requests count only if it has fenced the last one (rule L3)."""
    protocol: int | None = None
    """The protocol that it speaks; None until it has said hello."""
    timeout_ms: int = 0
    """Its own setting; see ``Timeouts.for_trainer``."""
    reached: frozenset[Process] = frozenset()
    """While it is evicted: the members that its last probe reached (rule L8)."""
    unreached: tuple[Member, ...] = ()

    # The rest belongs to its newest session.
    session: int = -1
    adopted: Quorum | None = None
    """The quorum that it had adopted when it said hello."""
    offered: Quorum | None = None
    """The last quorum that was sent to it."""
    revoked: Revoke | None = None
    """The last revocation that was sent to it."""
    request: QuorumRequest | None = None
    requested_ms: int = 0
    probe_ms: int = 0
    """When it is next asked to probe, if it is evicted."""

    @property
    def replica_id(self) -> str:
        """The name that outlives the process."""
        return self.process.replica_id

    @property
    def connected(self) -> bool:
        """True while it has an open stream."""
        return self.liveness in _CONNECTED

    @property
    def lost(self) -> bool:
        """True while it counts as lost."""
        return self.liveness is Liveness.LOST

    @property
    def leaving(self) -> bool:
        """True if it has asked to leave."""
        return self.request is not None and self.request.leaving

    @property
    def phase(self) -> str:
        """What its training thread did last."""
        return self.position.progress.phase


@dataclass(slots=True)
class Pending:
    """A new incarnation that has to wait until it is known whether the old one lives (rule L7), or a standby (L9)."""

    process: Process
    session: int
    hello: Hello
    liveness: Liveness = Liveness.OPENING
    request: QuorumRequest | None = None
    ping_ms: int | None = None
    """When the old incarnation was pinged on its current stream."""
