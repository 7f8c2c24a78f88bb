"""The pure adapter between torchft's Quorum calls and the quorum core: events in, effects out.

A torchft replica calls Quorum in every step. While its quorum is valid, the call is not passed on as a quorum
request, which would end the quorum. It is answered once all members have called, because the reply lists every
member's step, from which torchft's managers decide which replicas heal. Calls become quorum requests only after a
revocation.

A member of the last quorum has the head (step, id of that quorum), and any other replica (step, 0). The base of
the next quorum is therefore the greatest step, as in torchft. A replica that reports ``NO_STEP`` has the head of a
new one, (0, 0). torchft's groups vote only internally, so P1 and P2 do not hold for this job.

The reply to a heartbeat is held for two fifths of the heartbeat limit, so a broken connection reveals a death. The
member is lost unless it reconnects within 300 ms. The Lighthouse never waits for a lost member, even if it had the only
state, and announces the lost steps. L8 evicts no member.
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass

from lighthouse.common.addresses import is_address
from lighthouse.common.messages import (
    Fault,
    Head,
    Heartbeat,
    Hello,
    Position,
    Process,
    Progress,
    QuorumFormed,
    QuorumRequest,
    Retired,
    Revoke,
)
from lighthouse.common.versions import UNVERSIONED
from lighthouse.core.interface import (
    Close,
    Connected,
    Disconnected,
    Effect,
    Event,
    JobView,
    Received,
    Send,
)
from lighthouse.core.quorum_core import QuorumCore
from lighthouse.core.roster import MAX_REMEMBERED
from lighthouse.torchft.interface import (
    NO_STEP,
    Answer,
    Asked,
    Broken,
    HeartbeatReceived,
    Participant,
    Refusal,
    Reply,
    TorchftEvent,
    Withdrawn,
)

INCARNATION = "-"
"""A constant suffices, because torchft's replica_id is already unique to each start."""
UNKNOWN_ADDRESS = "unknown:1"
"""A placeholder for the core. Other replicas get the address that the replica sent."""

WAITING = "reduce"
TRAINING = "train"
"""Phases of the core's ``Progress``. In the first, the replica is waiting for other replicas."""


@dataclass(slots=True, eq=False)
class Replica:
    """The state of one known torchft replica."""

    process: Process
    participant: Participant
    """The replica's data from its last Quorum call."""
    session: int = 0
    connected: bool = False
    """The core has an open session for it."""
    ticket: int | None = None
    """The ID of the replica's pending Quorum call, if any."""
    asked: bool = False
    """The core was asked for the next quorum on its behalf."""
    revoked: bool = False
    """The core has revoked the replica's quorum, so its next call becomes a quorum request."""
    question: int = 0
    """The sequence number of the last Quorum call; 0 before the first."""
    heartbeat: int | None = None
    """Number of its last heartbeat."""
    retired: str = ""
    """Why the replica was permanently removed; empty if it was not."""

    @property
    def progress(self) -> Progress:
        """The replica's training progress, inferred from its calls."""
        phase = WAITING if self.ticket is not None else TRAINING
        return Progress(max(0, self.participant.step), phase, self.question)


class TorchftCore:
    """Same interface as ``QuorumCore``, around one; it also takes the events of torchft's managers.

    Args:
        core: the quorum core of the job, made with ``interface.core_config``.
    """

    def __init__(self, core: QuorumCore) -> None:
        self._core = core
        self._replicas: dict[str, Replica] = {}
        self._tickets: dict[int, Replica] = {}
        self._effects: list[Effect | Reply] = []
        self._numbers = itertools.count(1)
        """Numbers sessions and calls across all replicas, because the core may remember one that this adapter
        dropped.
        """

    # --- what the shell asks --------------------------------------------------------------------------------

    @property
    def epoch(self) -> int:
        """See QuorumCore."""
        return self._core.epoch

    @property
    def stored_epoch(self) -> int | None:
        """See QuorumCore."""
        return self._core.stored_epoch

    def start(self) -> list[Effect]:
        """See QuorumCore."""
        return self._core.start()

    def deadline_ms(self) -> int | None:
        """See QuorumCore."""
        return self._core.deadline_ms()

    def view(self, now_ms: int) -> JobView:
        """See QuorumCore."""
        return self._core.view(now_ms)

    def knows(self, process: Process) -> bool:
        """See QuorumCore."""
        return self._core.knows(process)

    def handle(self, event: Event | TorchftEvent, now_ms: int) -> list[Effect | Reply]:
        """Process an event, and return the effects to execute, in order."""
        return self.tick(now_ms) if self.note(event, now_ms) else []

    def note(self, event: Event | TorchftEvent, now_ms: int) -> bool:
        """Take an event, and leave the decisions to the next ``tick``; False if there is nothing to decide."""
        match event:
            case Asked():
                return self._asked(event, now_ms)
            case Withdrawn():
                return self._withdrawn(event, now_ms)
            case HeartbeatReceived():
                return self._heartbeat(event, now_ms)
            case Broken():
                return self._broken(event, now_ms)
            case _:
                return self._core.note(event, now_ms)

    def tick(self, now_ms: int) -> list[Effect | Reply]:
        """Advance the time, apply the rules, and return the effects."""
        busy = True
        while busy:
            self._forward_requests(now_ms)
            effects = self._core.tick(now_ms)
            for effect in effects:
                self._apply_effect(effect, now_ms)
            busy = self._answer_if_complete(now_ms) or bool(effects)
        self._forget()
        effects = self._effects
        self._effects = []
        return effects

    def decision_log(self) -> list[str]:
        """See QuorumCore."""
        return self._core.decision_log()

    def validate(self) -> None:
        """Raise AssertionError if the state breaks an invariant."""
        self._core.validate()
        for ticket, replica in self._tickets.items():
            assert replica.ticket == ticket
            assert self._replicas[replica.process.replica_id] is replica
        for replica in self._replicas.values():
            assert replica.ticket is None or replica.ticket in self._tickets
            assert not replica.asked or replica.connected, "a request needs an open session"
            assert not (replica.retired and replica.ticket is not None), "a retired replica has no open call"

    # --- events ---------------------------------------------------------------------------------------------

    def _asked(self, event: Asked, now_ms: int) -> bool:
        participant = event.participant
        replica = self._replica(participant.replica_id)
        if replica.retired:
            self._effects.append(Refusal(event.ticket, replica.retired))
            return True
        self._end(replica, "superseded by a newer call from the same replica")
        known_address = replica.participant.address
        replica.participant = participant
        replica.ticket = event.ticket
        replica.asked = False
        replica.question = next(self._numbers)
        self._tickets[event.ticket] = replica
        if participant.address != known_address:
            self._disconnect(replica, now_ms)
        self._connect(replica, now_ms)
        self._send(replica, Heartbeat(replica.progress), now_ms)
        return True

    def _withdrawn(self, event: Withdrawn, now_ms: int) -> bool:
        replica = self._tickets.pop(event.ticket, None)
        if replica is None:
            return False
        replica.ticket = None
        self._withdraw_request(replica, now_ms)
        self._send(replica, Heartbeat(replica.progress), now_ms)
        return True

    def _heartbeat(self, event: HeartbeatReceived, now_ms: int) -> bool:
        replica = self._replica(event.replica_id)
        replica.heartbeat = event.number
        if replica.retired:
            return False
        if not replica.connected:
            self._connect(replica, now_ms)
            return True
        return self._send(replica, Heartbeat(replica.progress), now_ms)

    def _broken(self, event: Broken, now_ms: int) -> bool:
        replica = self._replicas.get(event.replica_id)
        if replica is None or replica.heartbeat != event.number:
            return False  # A heartbeat has come on another connection since.
        self._disconnect(replica, now_ms)
        return True

    # --- messages to the core ------------------------------------------------------------------------------------

    def _replica(self, replica_id: str) -> Replica:
        replica = self._replicas.get(replica_id)
        if replica is None:
            replica = self._replicas[replica_id] = Replica(
                Process(replica_id, INCARNATION), Participant(replica_id)
            )
        return replica

    def _connect(self, replica: Replica, now_ms: int) -> None:
        if replica.connected:
            return
        replica.session = next(self._numbers)
        replica.connected = True
        address = replica.participant.address
        size = replica.participant.world_size
        known = address if is_address(address) else UNKNOWN_ADDRESS
        hello = Hello(self._position(replica, 0), known, size, protocol=UNVERSIONED)
        self._core.note(Connected(replica.process, replica.session, hello), now_ms)
        self._send(replica, Heartbeat(replica.progress), now_ms)  # The replica's connection is in use.

    def _disconnect(self, replica: Replica, now_ms: int) -> None:
        replica.connected = replica.asked = False
        self._core.note(Disconnected(replica.process, replica.session), now_ms)

    def _withdraw_request(self, replica: Replica, now_ms: int) -> None:
        """A quorum request can only be taken back by ending its session."""
        if replica.asked:
            self._disconnect(replica, now_ms)
            self._connect(replica, now_ms)

    def _send(self, replica: Replica, message: QuorumRequest | Heartbeat | Fault, now_ms: int) -> bool:
        return self._core.note(Received(replica.process, replica.session, message), now_ms)

    def _position(self, replica: Replica, fenced_id: int) -> Position:
        follows_last_quorum = self._is_member(replica) and replica.participant.step != NO_STEP
        progress = replica.progress
        head = Head(progress.step, self._last_id() if follows_last_quorum else 0)
        return Position(fenced_id, head, in_sync=bool(replica.question), progress=progress)

    # --- decisions ------------------------------------------------------------------------------------------

    def _forward_requests(self, now_ms: int) -> None:
        """Send a quorum request to the core for each waiting replica that has no valid quorum."""
        shrinking = self._is_shrinking()
        for replica in self._tickets.values():
            member = self._is_member(replica)
            if not replica.connected or (member and not replica.revoked):
                continue
            if shrinking and not member:
                self._withdraw_request(replica, now_ms)
            elif not replica.asked:
                replica.asked = True
                self._send(replica, QuorumRequest(self._position(replica, self._last_id())), now_ms)

    def _is_shrinking(self) -> bool:
        """Return True if a connected member set ``shrink_only`` in its last call."""
        return any(r.connected and r.participant.shrink_only for r in self._members())

    def _apply_effect(self, effect: Effect, now_ms: int) -> None:
        """Apply an effect that addresses a replica, and pass on any other."""
        if not isinstance(effect, Send | Close):
            self._effects.append(effect)
            return
        replica = self._replicas[effect.process.replica_id]
        match effect:
            case Send(message=Revoke()):
                replica.revoked = True
                replica.asked = False
            case Send(message=QuorumFormed()):
                replica.revoked = False
                # Otherwise the current quorum would be resent to a replica that has reconnected.
                if replica.asked:
                    self._answer(now_ms)
            case Send(message=Retired(reason)):
                replica.retired = reason
                self._end(replica, reason)
            case Close():
                replica.connected = replica.asked = False
            case _:
                pass  # Announcements are in the log.

    def _answer_if_complete(self, now_ms: int) -> bool:
        """Answer the calls once all members are waiting. Return True if a failed commit requires a new quorum
        instead.
        """
        waiting = [r for r in self._members() if r.ticket is not None and not r.revoked]
        if not waiting or len(waiting) < len(self._core.ranks):
            return False
        failed = [r for r in waiting if r.participant.commit_failures > 0]
        if not failed:
            self._answer(now_ms)
            return False
        for replica in failed:
            self._send(
                replica, Fault(self._last_id(), None, "the replica could not commit its last step"), now_ms
            )
        for replica in waiting:
            replica.revoked = True
        return True

    def _answer(self, now_ms: int) -> None:
        """Answer the pending calls of all members with the last quorum."""
        members = sorted(self._members(), key=lambda replica: replica.process)
        tickets = tuple(self._release(r) for r in members if r.ticket is not None)
        participants = tuple(r.participant for r in members)
        self._effects.append(Answer(tickets, self._last_id(), participants))
        for replica in members:
            replica.asked = False
            self._send(replica, Heartbeat(replica.progress), now_ms)  # The replica is training now.

    def _end(self, replica: Replica, reason: str) -> None:
        if replica.ticket is not None:
            self._effects.append(Refusal(self._release(replica), reason))

    def _release(self, replica: Replica) -> int:
        """Close the replica's pending call, and return its ticket."""
        ticket = replica.ticket
        replica.ticket = None
        assert ticket is not None
        del self._tickets[ticket]
        return ticket

    def _forget(self) -> None:
        """Drop disconnected replicas. Keep retired ones until there are more than ``MAX_REMEMBERED``."""
        for replica_id, replica in list(self._replicas.items()):
            away = not replica.connected and replica.ticket is None
            if away and (not replica.retired or len(self._replicas) > MAX_REMEMBERED):
                del self._replicas[replica_id]

    # --- the last quorum --------------------------------------------------------------------------------------

    def _last_id(self) -> int:
        return self._core.q_last.id if self._core.q_last is not None else 0

    def _members(self) -> list[Replica]:
        """Return the members of the last quorum that have contacted this adapter."""
        return [r for process in self._core.ranks if (r := self._replicas.get(process.replica_id))]

    def _is_member(self, replica: Replica) -> bool:
        return replica.process in self._core.ranks
