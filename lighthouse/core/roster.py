"""The processes of one job. ``admission`` adds them, and ``failure_detector`` marks them as lost."""

from __future__ import annotations

from lighthouse.common.messages import SUCCESSOR_SUFFIX, Down, Process, Quorum, Retired
from lighthouse.core.clock import Timer
from lighthouse.core.interface import Close, CoreConfig, Effect, Emit, Send
from lighthouse.core.peer import Peer, Pending

MAX_REMEMBERED = 4096
LEFT = "it left in good order"
"""Marks a graceful exit in ``Roster.gone``. Stores hold this exact value, so it is fixed; ``gone_message`` shows it."""


def gone_message(reason: str) -> str:
    """Return the text to show for a value of ``Roster.gone``."""
    return "graceful shutdown" if reason == LEFT else reason


class Roster:
    """The state shared by all rules of the core, including the ``effects`` that it has not yet returned."""

    def __init__(self, config: CoreConfig, timer: Timer) -> None:
        self.config = config
        self.timer = timer
        self.effects: list[Effect] = []
        self.peers: dict[str, Peer] = {}
        """By ``name_of``."""
        self.successors: dict[str, Peer] = {}
        """By replica_id, those of ``peers`` whose predecessor is one of ``peers`` too (rule L11)."""
        self.pending: dict[str, Pending] = {}
        self.standbys: dict[Process, Pending] = {}
        """Processes that have an open session and claim no name yet (rule L9)."""
        self.gone: dict[Process, str] = {}
        """Processes that will never act again, and why."""
        self.rejected: dict[Process, None] = {}
        """Processes that were turned away, and have never been part of the run."""
        self.q_last: Quorum | None = None
        """The last quorum formed; set by ``set_last``."""
        self.ranks: dict[Process, int] = {}
        """The replica rank of each member of ``q_last``."""
        self.member_heard_ms = timer.now_ms
        """When the last message from any member of ``q_last`` arrived."""

    def peer(self, process: Process) -> Peer | None:
        """The peer of exactly this incarnation."""
        peer = self.peers.get(process.replica_id)
        if peer is not None and peer.process != process:
            peer = self.successors.get(process.replica_id)
        return peer if peer is not None and peer.process == process else None

    def name_of(self, process: Process) -> str:
        """Return the replica_id of ``process``, with a suffix if it is a successor."""
        successor = self.successors.get(process.replica_id)
        return process.replica_id + SUCCESSOR_SUFFIX * (
            successor is not None and successor.process == process
        )

    def fits(self, process: Process, predecessor: str) -> bool:
        """Return True if ``process`` may be added: its name is free, or only its predecessor or successor has it."""
        current = self.peers.get(process.replica_id)
        if current is None or process.replica_id in self.successors:
            return current is None
        rank = self.ranks.get(current.process)
        has_taken_over = (
            self.q_last is not None and rank is not None and not self.q_last.members[rank].successor
        )
        return predecessor == current.process.incarnation or (
            current.predecessor == process.incarnation and not has_taken_over
        )

    def add(self, peer: Peer) -> None:
        """Add a peer that ``fits``."""
        self.rejected.pop(peer.process, None)
        name = peer.replica_id
        if (current := self.peers.get(name)) is not None:
            peer, successor = (
                (current, peer) if peer.predecessor == current.process.incarnation else (peer, current)
            )
            self.peers[name + SUCCESSOR_SUFFIX] = self.successors[name] = successor
        self.peers[name] = peer

    def _remove(self, peer: Peer) -> None:
        name = peer.replica_id
        if (successor := self.successors.pop(name, None)) is None:
            del self.peers[name]
            return
        del self.peers[name + SUCCESSOR_SUFFIX]
        if successor is not peer:
            self.peers[name] = successor

    def on_session(self, process: Process, session: int) -> Peer | None:
        """The peer if this is its current session. Messages of older sessions are ignored."""
        peer = self.peer(process)
        return peer if peer is not None and peer.connected and peer.session == session else None

    def pending_on_session(self, process: Process, session: int) -> Pending | None:
        """The waiting incarnation or the standby if this is its current session."""
        pending = self.standbys.get(process) or self.pending.get(process.replica_id)
        return pending if pending and (pending.process, pending.session) == (process, session) else None

    def members(self) -> list[Peer]:
        """The members of the last quorum that are not gone, in order of rank."""
        return [peer for process in self.ranks if (peer := self.peer(process))]

    def is_member(self, peer: Peer) -> bool:
        """True if ``peer`` is in the last quorum."""
        return peer.process in self.ranks

    def is_training(self, process: Process, adopted: Quorum | None) -> bool:
        """True for a member of the last quorum, or of a newer one that it reports (rule R2)."""
        return process in self.ranks or (
            adopted is not None and (self.q_last is None or adopted.id > self.q_last.id)
        )

    def is_joiner(self, peer: Peer) -> bool:
        """True if ``peer`` entered the last quorum without the state."""
        rank = self.ranks.get(peer.process)
        return self.q_last is not None and rank is not None and not self.q_last.members[rank].contributor

    def run_has_ended(self) -> bool:
        """Return True if every member of the last quorum has left gracefully."""
        return self.q_last is not None and all(self.gone.get(process) == LEFT for process in self.ranks)

    def counts(self, peer: Peer) -> bool:
        """Return True if the peer has a valid quorum request on its current session (rule L3).

        The peer must have fenced the last quorum, unless it was never in a quorum.
        """
        if peer.request is None:
            return False
        if self.q_last is None or peer.position.fenced_id >= self.q_last.id:
            return True
        return not peer.had_quorum and not self.is_member(peer)

    def set_last(self, quorum: Quorum) -> None:
        """Make ``quorum`` the last one."""
        self.q_last = quorum
        self.ranks = {member.process: rank for rank, member in enumerate(quorum.members)}
        self.member_heard_ms = max((peer.heard_ms for peer in self.members()), default=self.timer.now_ms)

    def expect(self, quorum: Quorum) -> None:
        """Add the members of ``quorum`` that have not connected yet, and give them time to do so.

        If a process from an older quorum still holds a member's name, retire that process.
        """
        now_ms = self.timer.now_ms
        incarnations = {member.name: member.process.incarnation for member in quorum.members}
        for member in quorum.members:
            process = member.process
            predecessor = incarnations[process.replica_id] if member.successor else ""
            current = self.peers.get(process.replica_id)
            if current and process not in self.gone and _was_only_in_earlier(current, quorum):
                self.retire(current.process, f"replaced by {process}")
            if process not in self.gone and self.fits(process, predecessor):
                self.add(
                    Peer(process, member.address, now_ms, now_ms, had_quorum=True, predecessor=predecessor)
                )
            if peer := self.peer(process):
                peer.listed_in = quorum

    def retire(
        self,
        process: Process,
        reason: str,
        *,
        left: bool = False,
        refused: bool = False,
        succeeded: bool = False,
        finished: bool = False,
    ) -> None:
        """Remove ``process`` permanently, and notify it if it is connected. The other arguments are as in ``Retired``."""
        self.gone[process], reason = reason, gone_message(reason)
        if len(self.gone) > MAX_REMEMBERED:
            del self.gone[next(iter(self.gone))]
        pending = self.pending.get(process.replica_id)
        if pending is not None and pending.process == process:
            del self.pending[process.replica_id]
            self.turn_away(pending, Retired(reason, refused=refused))
        peer = self.peer(process)
        if peer is None:
            return
        if peer.connected:
            self.send(peer, Retired(reason, left, refused, succeeded, finished))
            self.close(peer, reason)
        if succeeded:
            self.effects.append(Emit(f"{process} has handed over to its successor"))
        elif not peer.lost:
            self.emit_lost(process, reason, left)
        self._remove(peer)

    def forget_lost(self, reported: Quorum | None) -> None:
        """Drop the lost processes that are neither in the last quorum nor in the ``reported`` one."""
        wanted = {member.process for member in reported.members} if reported else ()
        for peer in list(self.peers.values()):
            if peer.lost and not self.is_member(peer) and peer.process not in wanted:
                self._remove(peer)

    def send(self, to: Peer | Pending, message: Down) -> None:
        """Send a message on the current session."""
        self.effects.append(Send(to.process, to.session, message))

    def close(self, of: Peer | Pending, reason: str) -> None:
        """End the current session."""
        self.effects.append(Close(of.process, of.session, reason))

    def turn_away(self, pending: Pending, answer: Retired) -> None:
        """Send a rejection to a process, and close its session."""
        if pending.process not in self.gone:
            self.rejected[pending.process] = None
            if len(self.rejected) > MAX_REMEMBERED:
                del self.rejected[next(iter(self.rejected))]
        self.send(pending, answer)
        self.close(pending, answer.reason)
        self.effects.append(Emit(f"{pending.process} was rejected: {answer.reason}"))

    def emit_lost(self, process: Process, reason: str, left: bool = False, **more: object) -> None:
        """Log that rounds no longer wait for ``process``. ``left`` means that it asked to leave."""
        fields = {"replica_id": self.name_of(process), "incarnation": process.incarnation, "reason": reason}
        text = f"{process} left the run ({reason})" if left else f"{process} was evicted: {reason}"
        self.effects.append(Emit(text, "lost", {**fields, "left": left, **more}))


def _was_only_in_earlier(peer: Peer, quorum: Quorum) -> bool:
    """Return True if ``peer`` is not in ``quorum``, and the last quorum that it is known to be in is older."""
    ids = [q.id for q in (peer.adopted, peer.listed_in) if q and q.rank_of(peer.process) is not None]
    return quorum.rank_of(peer.process) is None and bool(ids) and max(ids) < quorum.id
