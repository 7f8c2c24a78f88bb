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
        # The effects so far, in the order in which they must be carried out. The rules append, and the core drains
        # it.
        self.effects: list[Effect] = []
        # The accepted processes, by ``name_of``. A process stays here while it is lost, until it is gone, or until
        # ``forget_lost`` finds that no quorum needs it.
        # Invariant: no process is both here and in ``gone``. All connected ones have the same protocol version.
        self.peers: dict[str, Peer] = {}
        # By replica_id, those of ``peers`` whose predecessor is one of ``peers`` too (rule L11).
        # Invariant: ``peers`` has the predecessor under that replica_id, and the successor under the name with a
        # suffix.
        self.successors: dict[str, Peer] = {}
        # By replica_id, the new incarnation that waits to learn whether the old one is alive (rule L7).
        # Invariant: after the rules have run, ``peers`` has another process under each of these names.
        self.pending: dict[str, Pending] = {}
        # Processes that have an open session and claim no name yet (rule L9).
        self.standbys: dict[Process, Pending] = {}
        # Processes that will never act again, and why. ``retire`` keeps only the newest ``MAX_REMEMBERED``.
        self.gone: dict[Process, str] = {}
        # Processes that were turned away, and have never been part of the run. Used as an ordered set, so that the
        # oldest can be dropped.
        self.rejected: dict[Process, None] = {}
        # The last quorum formed, restored or adopted. It stays while a round replaces it. Only ``set_last`` changes
        # it.
        self.q_last: Quorum | None = None
        # The replica rank of each member of ``q_last``, in rank order.
        # Invariant: each of these processes is in ``peers`` or in ``gone``.
        self.ranks: dict[Process, int] = {}
        # When the last message from any member of ``q_last`` arrived, or when this Lighthouse resumed after a
        # pause. The failure detector uses it to tell a partition of the Lighthouse from the death of a member.
        self.member_heard_ms = timer.now_ms

    # --- queries --------------------------------------------------------------------------------------------

    def peer(self, process: Process) -> Peer | None:
        """Return the peer of exactly this incarnation, or None."""
        peer = self.peers.get(process.replica_id)
        if peer is not None and peer.process != process:
            peer = self.successors.get(process.replica_id)
        return peer if peer is not None and peer.process == process else None

    def name_of(self, process: Process) -> str:
        """Return the replica_id of ``process``, with a suffix if it is a successor."""
        successor = self.successors.get(process.replica_id)
        if successor is not None and successor.process == process:
            return process.replica_id + SUCCESSOR_SUFFIX
        return process.replica_id

    def on_session(self, process: Process, session: int) -> Peer | None:
        """Return the peer if this is its current session. Messages of older sessions are ignored."""
        peer = self.peer(process)
        return peer if peer is not None and peer.connected and peer.session == session else None

    def pending_on_session(self, process: Process, session: int) -> Pending | None:
        """Return the pending incarnation or the standby if this is its current session."""
        pending = self.standbys.get(process) or self.pending.get(process.replica_id)
        is_current = pending is not None and pending.process == process and pending.session == session
        return pending if is_current else None

    def members(self) -> list[Peer]:
        """Return the members of the last quorum that are not gone, in order of rank."""
        return [peer for process in self.ranks if (peer := self.peer(process))]

    def is_member(self, peer: Peer) -> bool:
        """Return True if ``peer`` is in the last quorum."""
        return peer.process in self.ranks

    def is_training(self, process: Process, adopted: Quorum | None) -> bool:
        """Return True for a member of the last quorum, or of a newer one that it reports (rule R2)."""
        reports_newer = adopted is not None and (self.q_last is None or adopted.id > self.q_last.id)
        return process in self.ranks or reports_newer

    def is_joiner(self, peer: Peer) -> bool:
        """Return True if ``peer`` entered the last quorum without the state."""
        rank = self.ranks.get(peer.process)
        return self.q_last is not None and rank is not None and not self.q_last.members[rank].contributor

    def counts(self, peer: Peer) -> bool:
        """Return True if the peer has a valid quorum request on its current session (rule L3).

        The peer must have fenced the last quorum, unless it was never in a quorum.
        """
        if peer.request is None:
            return False
        if self.q_last is None or peer.position.fenced_id >= self.q_last.id:
            return True
        return not peer.had_quorum and not self.is_member(peer)

    def fits(self, process: Process, predecessor: str) -> bool:
        """Return True if ``process`` may be added: its name is free, or only its predecessor or successor has it."""
        current = self.peers.get(process.replica_id)
        if current is None:
            return True
        if process.replica_id in self.successors:
            return False  # Two processes already share the name.
        if predecessor == current.process.incarnation:
            return True
        # A predecessor may connect after its successor, but not once a quorum has had the successor without it.
        rank = self.ranks.get(current.process)
        has_taken_over = (
            self.q_last is not None and rank is not None and not self.q_last.members[rank].successor
        )
        return current.predecessor == process.incarnation and not has_taken_over

    def run_has_ended(self) -> bool:
        """Return True if every member of the last quorum has left gracefully."""
        return self.q_last is not None and all(self.gone.get(process) == LEFT for process in self.ranks)

    # --- changes --------------------------------------------------------------------------------------------

    def add(self, peer: Peer) -> None:
        """Add a peer that ``fits``."""
        self.rejected.pop(peer.process, None)
        name = peer.replica_id
        current = self.peers.get(name)
        if current is None:
            self.peers[name] = peer
        elif peer.predecessor == current.process.incarnation:
            self._add_pair(predecessor=current, successor=peer)
        else:
            self._add_pair(predecessor=peer, successor=current)

    def _add_pair(self, predecessor: Peer, successor: Peer) -> None:
        name = predecessor.replica_id
        self.peers[name] = predecessor
        self.peers[name + SUCCESSOR_SUFFIX] = successor
        self.successors[name] = successor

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
                expected = Peer(
                    process,
                    member.address,
                    heard_ms=now_ms,
                    moved_ms=now_ms,
                    had_quorum=True,
                    predecessor=predecessor,
                )
                self.add(expected)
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
        self.gone[process] = reason
        reason = gone_message(reason)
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
        elif not peer.lost:  # The failure detector has already logged a lost one.
            self.emit_lost(process, reason, left)
        self._remove(peer)

    def forget_lost(self, reported: Quorum | None) -> None:
        """Drop the lost processes that are neither in the last quorum nor in the ``reported`` one."""
        wanted = {member.process for member in reported.members} if reported else ()
        for peer in list(self.peers.values()):
            if peer.lost and not self.is_member(peer) and peer.process not in wanted:
                self._remove(peer)

    def _remove(self, peer: Peer) -> None:
        """Remove ``peer``. If it was a predecessor, its successor takes the plain name."""
        name = peer.replica_id
        successor = self.successors.pop(name, None)
        if successor is None:
            del self.peers[name]
            return
        del self.peers[name + SUCCESSOR_SUFFIX]
        if successor is not peer:
            self.peers[name] = successor

    # --- effects --------------------------------------------------------------------------------------------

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
