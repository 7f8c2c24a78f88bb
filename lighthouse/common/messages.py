"""The messages that Lighthouse and members exchange, as plain values.

The wire form is in ``protos/torchft_plus/v1/lighthouse.proto``; ``lighthouse.common.wire`` converts and validates.
Everything here is immutable, holds *state* and not *events*, and may therefore be repeated or arrive after a
reconnect (docs/protocol.md).
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from lighthouse.common.versions import PROTOCOL

SUCCESSOR_SUFFIX = "+"
"""Follows the name of a successor while its predecessor is present. No replica_id of ours contains it."""


@dataclass(frozen=True, slots=True, order=True)
class Process:
    """One incarnation of a replica group: a stable name, and an ID that changes at every start."""

    replica_id: str
    incarnation: str

    def __str__(self) -> str:
        return f"{self.replica_id}/{self.incarnation[:6]}"


@dataclass(frozen=True, slots=True)
class Head:
    """A point in training: ``step`` optimizer steps are committed, the last of them under ``quorum_id``.

    At step 0 nothing is committed: ``quorum_id`` is 0 and ``digest`` names the initial state (hex). Heads are
    compared as a whole, never by step alone (F5, F13).
    """

    step: int = 0
    quorum_id: int = 0
    digest: str = ""

    @property
    def order(self) -> tuple[int, int]:
        """Sort key: the head with the later quorum is newer, then the one with the later step (rule L5)."""
        return (self.quorum_id, self.step)


@dataclass(frozen=True, slots=True)
class Vote:
    """A yes vote that this group may have sent, and whose outcome it does not know (rule M2)."""

    step: int
    quorum_id: int


@dataclass(frozen=True, slots=True)
class Member:
    """A replica group in a quorum, reached through its leader at ``address`` ("host:port", peer service)."""

    process: Process
    address: str
    contributor: bool
    """True if it held the state of the base when the quorum was formed (a joiner is False)."""
    successor: bool = False
    """True if it will replace the member with the same replica_id, which is a holder in this quorum (rule L11)."""

    @property
    def name(self) -> str:
        """A name that is unique within the quorum."""
        return self.process.replica_id + SUCCESSOR_SUFFIX * self.successor


@dataclass(frozen=True, slots=True)
class Quorum:
    """An ordered list of members under one id; the index is the replica rank."""

    id: int
    members: tuple[Member, ...]
    base: Head
    reload: bool = False
    """True after a total loss: members that are not at ``base`` first load their checkpoint or initial state (L5)."""
    reason: str = ""
    """Why the quorum was formed, for display."""

    def rank_of(self, process: Process) -> int | None:
        """Replica rank of ``process``, or None if it is not a member."""
        for rank, member in enumerate(self.members):
            if member.process == process:
                return rank
        return None

    @property
    def groups(self) -> int:
        """The number of members, in which a successor and its predecessor count as one."""
        return sum(not member.successor for member in self.members)


STANDBY = "standby"
"""The phase in the hello of a process that waits for its predecessor's death. Its first quorum request ends that (rule L9)."""
WAITING_PHASES = frozenset({"start", "reduce"})
"""Values of ``Progress.phase`` in which a training thread waits for a quorum or for other groups.

A group that stalls in any other phase while another group waits is *overdue* after ``timeout_ms`` (rule L6).
"""
BUSY = "busy"
"""The phase of a group that saves or validates: it has a limit of its own, and is never overdue (rule M9)."""
AWAY = "away"
"""The phase of a busy group that kept the others waiting. Quorums form without it until it returns."""
SILENT = "silent"
"""The phase of a group in which a rank is connected but sends no heartbeats. The group is overdue meanwhile (rule M27)."""
FINISHED = "finished"
"""The phase of a group that has finished training."""
MAX_NAMED_RANKS = 16
INJECTED_FAILURE = "injected communicator failure"
INJECTED_DEAD_LINK = "injected dead link"
"""A ``Fault`` whose reason contains one of these two says nothing about a host (rule L19)."""


@dataclass(frozen=True, slots=True)
class Progress:
    """The last observed progress of a group's training threads. ``counter`` increases with any activity."""

    step: int = 0
    phase: str = ""
    counter: int = 0
    limit_ms: int = 0
    """The learned limit, if the group may be evicted at it (rule M20); otherwise 0, and only ``timeout_ms`` applies."""
    ranks: tuple[int, ...] = ()
    """Up to ``MAX_NAMED_RANKS`` of the ranks that are furthest behind; empty if the group waits or has one rank."""


@dataclass(frozen=True, slots=True)
class Position:
    """A member's training state, as sent in both a hello and a quorum request."""

    fenced_id: int
    """The member will never act again under this quorum id or a lower one (rule M4)."""
    head: Head
    voted: Vote | None = None
    in_sync: bool = False
    disk_head: Head | None = None
    progress: Progress = field(default_factory=Progress)


# --- up: from a member's leader to the Lighthouse -----------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Identity:
    """How a group was started, which tells the runs of one job apart (rules L14 to L16)."""

    traits: Mapping[str, str] = field(default_factory=dict[str, str], hash=False)
    """See ``lighthouse.core.run_traits``. Empty for a manager of torchft."""
    launch: str = ""
    """Identifies the torchrun process that has started the group, if any."""
    attempt: int = 0
    """How often that process has restarted the group."""
    is_named: bool = False
    """The user has chosen the ``job_id``, and thereby says which groups train together."""
    command: str = ""
    """A digest of the command and its folders, which no edit of a file changes. Empty if our launcher restarts the group."""


@dataclass(frozen=True, slots=True)
class Finish:
    """Reports that a script has trained up to ``step``, and ends without an error (rule L15)."""

    step: int
    writer: str = ""
    """The group on whose script the output depends, if any."""


@dataclass(frozen=True, slots=True)
class LinkTestInfo:
    """What the Lighthouse needs to know about a group when quorums keep failing (rules L17, L18)."""

    least_groups: int
    """The group takes no step in a smaller quorum."""
    give_up_ms: int
    """How long quorums may keep failing before the run saves and ends."""
    hosts: tuple[str, ...] = ()
    """The machine of each group rank, for messages. A large group leaves out the last ones."""


@dataclass(frozen=True, slots=True)
class Hello:
    """First on every stream: the whole state of the member, including its last adopted quorum."""

    position: Position
    address: str
    group_world_size: int
    quorum: Quorum | None = None
    protocol: int = PROTOCOL
    timeout_ms: int = 0
    """The trainer's own setting, which the client fills in; 0 if unknown."""
    predecessor: str = ""
    """The running incarnation of its group that this process will replace (rule L11), or empty."""
    build_ahead_ms: int = 0
    """The time that the member may need to follow a ``Prepare``; 0 if it must not be sent one."""
    identity: Identity = field(default_factory=Identity)
    link_tests: LinkTestInfo | None = None
    """None if the member must not be sent a ``LinkTest`` or ``GiveUp``."""
    starting_groups: int = 0
    """How many groups the run starts with (rule R3); 0 if unknown."""


@dataclass(frozen=True, slots=True)
class QuorumRequest:
    """A quorum request. The sender has fenced, and asks to be in the next quorum, or out of it if ``leaving``."""

    position: Position
    leaving: bool = False
    least_groups: int = 0
    """The number of groups that a step needs, once the loop has proved flat (rule M13). Until then the hello's applies."""


@dataclass(frozen=True, slots=True)
class Heartbeat:
    """Reports that the sender is alive, and its progress."""

    progress: Progress
    quiet: bool = False
    """True if no answer is needed. An answer costs the Lighthouse nearly as much as the heartbeat."""


@dataclass(frozen=True, slots=True)
class Fault:
    """A failure of ``quorum_id`` that the sender observed; ``peer`` is a replica_id where it is known."""

    quorum_id: int
    peer: str | None
    reason: str
    in_communicator: bool = False
    """A build or a reduction has failed or not ended. ``peer`` may then be only the neighbour that has noticed first."""
    may_be_slow: bool = False
    """A build has run out of time, the group has never finished one with others, and the limit can still grow."""


@dataclass(frozen=True, slots=True)
class Probed:
    """The answer to a ``Probe``."""

    reached: tuple[Process, ...]
    unreached: tuple[Process, ...] = ()


@dataclass(frozen=True, slots=True)
class Prepared:
    """The answer to a ``Prepare``. ``failure`` is empty if all ranks of the group have built their communicators."""

    id: int
    failure: str = ""


@dataclass(frozen=True, slots=True)
class LinkTested:
    """The answer to a ``LinkTest``, or to its end. ``failure`` is empty if all ranks of the group have passed."""

    id: int
    failure: str = ""
    ranks: tuple[int, ...] = ()
    """Up to ``MAX_NAMED_RANKS`` of the group ranks that have failed or not finished."""


Up = Hello | QuorumRequest | Heartbeat | Fault | Probed | Prepared | LinkTested


# --- down: from the Lighthouse to a member's leader ---------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Revoke:
    """Orders a member to stop using ``quorum_id``, immediately (``now``) or at the next step boundary."""

    quorum_id: int
    now: bool
    reason: str = ""


@dataclass(frozen=True, slots=True)
class QuorumFormed:
    """A quorum that is in force (sent again after a reconnect of a member that has not adopted it)."""

    quorum: Quorum


MUST_RELOAD = "total loss: this group has no state and must restart"
"""The ``reason`` with which the Lighthouse removes a process after a total loss, so that it loads the checkpoint."""


@dataclass(frozen=True, slots=True)
class Retired:
    """Removes a process permanently, because it left gracefully (``left``), was replaced or was rejected."""

    reason: str
    left: bool = False
    refused: bool = False
    """A restart would be refused too, so the process exits with status 2."""
    succeeded: bool = False
    """Its successor has taken over (rule L11)."""
    finished: bool = False
    """The run has finished without it, so the process exits with status 0 (rule L15)."""


@dataclass(frozen=True, slots=True)
class Announce:
    """A message that every member logs, such as a total loss or what a round is waiting for."""

    text: str


@dataclass(frozen=True, slots=True)
class Probe:
    """Asks an evicted group to connect to these members' leaders, and to report whom it reached (rule L8)."""

    members: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class Prepare:
    """Asks the expected members of the next quorum to build its communicators while they keep training (rule L10)."""

    id: int
    members: tuple[Member, ...]


@dataclass(frozen=True, slots=True)
class LinkTest:
    """Asks these groups to reduce a small tensor on every rank, over communicators of their own (rule L17)."""

    id: int
    members: tuple[Member, ...]
    build_factor: int = 1
    """Multiplies the limit for the build, up to the maximum of rule M28."""


@dataclass(frozen=True, slots=True)
class EndLinkTest:
    """Tells a group to retire the communicators of a ``LinkTest``. Any earlier, a peer might still be using them."""

    id: int


@dataclass(frozen=True, slots=True)
class GiveUp:
    """Tells a group that no quorum works, so that the run saves and ends (rule L18)."""

    reason: str


Down = Revoke | QuorumFormed | Retired | Announce | Probe | Prepare | LinkTest | EndLinkTest | GiveUp
