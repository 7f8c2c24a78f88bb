"""The Lighthouse's state for one process."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto

from lighthouse.common.messages import (
    AWAY,
    Head,
    Hello,
    LinkTestInfo,
    Member,
    Position,
    Process,
    Progress,
    Quorum,
    QuorumRequest,
    Revoke,
)
from lighthouse.core.clock import NEVER_MS

NOWHERE = Position(0, Head(), progress=Progress(counter=-1))
"""The position of a process before its hello. The first position that it reports counts as progress."""


class Liveness(Enum):
    """Whether a process is reachable and, if not, how long the Lighthouse waits for it (rule L6)."""

    EXPECTED = auto()
    """The process is in a stored or reported quorum, but has not connected to this Lighthouse yet."""
    OPENING = auto()
    """The stream is open, but the handshake is incomplete. A disconnect now is not a failure of the process."""
    PRESENT = auto()
    """The process has completed the handshake on its stream."""
    BROKEN = auto()
    """The stream has ended, and the process has a short time to reconnect."""
    UNHEARD = auto()
    """The process is silent, like all members. The Lighthouse itself may be partitioned, so it defers judgement."""
    LOST = auto()
    """Rounds no longer wait for the process, but it may reconnect."""


_CONNECTED = (Liveness.OPENING, Liveness.PRESENT)


@dataclass(slots=True, eq=False)
class Peer:
    """The process that currently holds a replica_id."""

    process: Process
    address: str
    # When the peer's last message arrived, or when its stream broke. After a pause of the Lighthouse, it is reset
    # for all connected peers.
    heard_ms: int
    # When the peer's training thread last made progress.
    moved_ms: int
    # ``Admission`` sets it for each new stream, and ``FailureDetector`` makes all other transitions.
    liveness: Liveness = Liveness.EXPECTED
    # Why the peer was last declared lost. It is not cleared by a reconnect, so read it only while ``lost``.
    lost_because: str | None = None
    # The deadline to reconnect after all members were silent or a handshake was incomplete. One per handshake.
    back_by_ms: int | None = None
    # A fault in the current quorum blames this peer, so it is lost as soon as its stream breaks. Its next handshake
    # clears it, and so does a new quorum with it. This is unrelated to the suspects of rule L17.
    suspected: bool = False
    # From the last hello or quorum request. Heartbeats update only its progress, so during training its head is
    # outdated.
    position: Position = NOWHERE
    # When the training thread began to wait for other groups; None if it is not waiting.
    waiting_since_ms: int | None = None
    # The last step at which the training thread was seen to wait.
    waited_at_step: int = -1
    # When it first waited at that step. Unlike ``waiting_since_ms``, this outlasts progress within the step.
    first_wait_ms: int = 0
    # When a member began a wait for this process that has timed out. Progress resets it.
    awaited_since_ms: int = NEVER_MS
    # Others have waited too long for the training thread. Independent of the stream, and kept across reconnects.
    overdue: bool = False
    # The peer has been in a quorum, so its requests count only if it has fenced the last one (rule L3). It never
    # becomes False again.
    had_quorum: bool = False
    # The last quorum with this peer that was passed to ``Roster.expect``. It may be set before the peer's hello.
    listed_in: Quorum | None = None
    # The peer's protocol version; None until its hello arrives.
    protocol: int | None = None
    # The peer's own ``timeout_ms`` setting; see ``Timeouts.for_trainer``.
    timeout_ms: int = 0
    # The incarnation that it was started to replace (rule L11), or empty.
    predecessor: str = ""
    # See ``Hello``.
    build_ahead_ms: int = 0
    # See ``Hello``.
    link_tests: LinkTestInfo | None = None
    # See ``Hello``.
    starting_groups: int = 0
    # See ``QuorumRequest``. It outlasts the request.
    least_groups: int = 0
    # While it is evicted: the members that its last probe reached (rule L8).
    reached: frozenset[Process] = frozenset()
    # The members that its last probe could not reach. Kept so that the same result is announced only once.
    unreached: tuple[Member, ...] = ()
    # When it last replaced a stream to this Lighthouse, which is a sign of a bad network (rule L8).
    reconnected_ms: int | None = None

    # --- the newest session ---

    # The number of the newest stream; -1 before the first hello. It only grows.
    session: int = -1
    # The adopted quorum that the peer reported in its hello.
    adopted: Quorum | None = None
    # The last quorum sent on this session, so that none is sent twice.
    offered: Quorum | None = None
    # The last revocation sent on this session. Only a later or more urgent one follows it.
    revoked: Revoke | None = None
    # The quorum request that has not been answered yet. A new quorum with this peer clears it.
    # Invariant: it is None unless the peer is connected (rule L3).
    request: QuorumRequest | None = None
    # When the peer's request became valid. It means nothing unless ``Roster.counts`` holds.
    requested_ms: int = 0
    # When to request the next probe from the peer, if it is evicted.
    probe_ms: int = 0

    @property
    def replica_id(self) -> str:
        """The group's name, which is stable across incarnations."""
        return self.process.replica_id

    @property
    def connected(self) -> bool:
        """True while the peer has an open stream."""
        return self.liveness in _CONNECTED

    @property
    def lost(self) -> bool:
        """True while the peer counts as lost."""
        return self.liveness is Liveness.LOST

    @property
    def leaving(self) -> bool:
        """True if the peer has asked to leave."""
        return self.request is not None and self.request.leaving

    @property
    def is_absent(self) -> bool:
        """True if quorums form without the peer because its training thread is stalled or busy."""
        return self.overdue or self.phase == AWAY

    @property
    def phase(self) -> str:
        """The last reported phase of the peer's training thread."""
        return self.position.progress.phase


@dataclass(slots=True)
class Pending:
    """A new incarnation that waits until the old one is known to be alive or lost (rule L7), or a standby (L9)."""

    process: Process
    session: int
    hello: Hello
    # OPENING or PRESENT. The peer inherits it when the process is accepted.
    liveness: Liveness = Liveness.OPENING
    # A quorum request that has arrived meanwhile. It takes effect when the process is accepted.
    request: QuorumRequest | None = None
    # When the old incarnation was pinged on its current stream; None if it has not been.
    ping_ms: int | None = None
