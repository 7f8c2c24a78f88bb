"""Delays a join until the groups have built the next quorum's communicators beside the running ones (rule L10).

A preparation only saves time. It changes no quorum, and the members agree among themselves whether to use its result (M24).

If the newcomers change, the preparation starts over within the same deadline.
"""

from __future__ import annotations

from lighthouse.common.messages import Member, Prepare, Prepared, Process
from lighthouse.core import forming
from lighthouse.core.ids import preparation_id
from lighthouse.core.interface import Emit
from lighthouse.core.peer import Peer
from lighthouse.core.roster import Roster


class Preparation:
    """The communicators that are being built for the groups that want to join."""

    def __init__(self, roster: Roster, exclusions: forming.Exclusions) -> None:
        self._roster = roster
        self._exclusions = exclusions
        self._count = 0
        self._order: Prepare | None = None
        self._until_ms = 0
        self._sessions: dict[Process, int] = {}
        """The session on which each process got the order."""
        self._awaited: set[Process] = set()

    def delays_round(self, epoch: int) -> bool:
        """Return True if the round for a join must wait. Call ``end`` when it opens, or when nobody wants to join."""
        roster = self._roster
        peers = self._next_members()
        if not peers:
            return False
        if self._order is None:
            build_ms = max(peer.build_ahead_ms for peer in peers)
            self._until_ms = roster.timer.now_ms + roster.config.timeouts.configure_ms + build_ms
        if roster.timer.poll(self._until_ms):
            return False
        members = tuple(Member(peer.process, peer.address, False) for peer in peers)
        # A further newcomer lets the running build finish: RCCL leaks one that is abandoned.
        ordered = self._order.members if self._order is not None else None
        lets_build_finish = ordered is not None and bool(self._awaited) and set(ordered) < set(members)
        if members != ordered and not lets_build_finish:
            self._begin(Prepare(preparation_id(epoch, self._count), members))
        assert self._order is not None
        for peer in peers:
            lacks_order = peer.connected and self._sessions.get(peer.process) != peer.session
            if peer.process in self._awaited and lacks_order:
                self._sessions[peer.process] = peer.session
                roster.send(peer, self._order)
        return bool(self._awaited)

    def on_prepared(self, peer: Peer, prepared: Prepared) -> None:
        """Record a group's answer. After a failure, the join goes ahead without the preparation."""
        if self._order is not None and prepared.id == self._order.id:
            self._awaited.discard(peer.process)
            if prepared.failure:
                self._awaited.clear()
                text = f"{peer.replica_id} could not build the next communicator ahead: {prepared.failure}"
                self._roster.effects.append(Emit(text))

    def end(self) -> None:
        """Forget the preparation."""
        self._order = None

    def _begin(self, order: Prepare) -> None:
        self._order = order
        self._sessions = {}
        self._count += 1
        self._awaited = {member.process for member in order.members}
        names = ", ".join(member.process.replica_id for member in order.members)
        self._roster.effects.append(Emit(f"building the next communicator ahead, for {names}"))

    def _next_members(self) -> list[Peer]:
        """Return the expected members of the next quorum in rank order, or none unless all of them build ahead."""
        roster = self._roster
        members = roster.members()
        asking = [peer for peer in roster.peers.values() if roster.counts(peer)]
        if not members or any(map(roster.is_member, asking)):
            return []
        newcomers = [peer for peer in asking if forming.admissible(peer, self._exclusions, roster)]
        peers = members + sorted(newcomers, key=lambda peer: forming.natural(peer.replica_id))
        # A member that has not yet reconnected to a restarted Lighthouse is assumed to be like the others.
        return peers if all(peer.build_ahead_ms or peer.protocol is None for peer in peers) else []
