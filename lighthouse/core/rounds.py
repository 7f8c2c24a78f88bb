"""Decides when a round opens, how urgent it is, and what to send to the members (rule L2)."""

from __future__ import annotations

from dataclasses import dataclass, field

from lighthouse.common.messages import AWAY, BUSY, QuorumFormed, Revoke
from lighthouse.core import forming
from lighthouse.core.clock import NEVER_MS
from lighthouse.core.peer import Peer
from lighthouse.core.roster import LEFT, Roster


@dataclass(slots=True)
class QuorumRound:
    """The state of the round that is forming a new quorum."""

    # Why the last quorum ends. An urgent reason replaces it as long as ``now`` is False.
    reason: str
    # False while the members may continue to the next step boundary. Once True, it stays True.
    now: bool
    # The arrival of the oldest request that is still valid, or NEVER_MS. Each evaluation of the rules recomputes
    # it.
    first_request_ms: int = NEVER_MS
    # Since when the round has waited in a total loss without interruption, or NEVER_MS. ``restart_timeout`` runs
    # from it.
    total_loss_since_ms: int = NEVER_MS
    # The members whose quorum requests are still missing. Each decision replaces it, and requests shrink it in
    # between, so that a large quorum needs no decision for each request.
    awaited: set[Peer] = field(default_factory=set[Peer])


def missing_member(roster: Roster) -> str | None:
    """Describe the first member of the last quorum that is gone, overdue or lost; None if there is none."""
    for process in roster.ranks:
        peer = roster.peer(process)
        name = roster.name_of(process)
        if peer is None:
            why = roster.gone.get(process, "no longer connected")
            return f"{name} left gracefully" if why == LEFT else f"{name} is gone: {why}"
        if peer.overdue:
            return f"{name} has stalled"
        if peer.lost:
            return f"{name} was evicted: {peer.lost_because}"
    return None


def fenced_member(roster: Roster) -> str | None:
    """Describe the first member that has fenced the last quorum and wants a new one; None if there is none."""
    for peer in roster.members():
        if roster.counts(peer) and not peer.leaving:
            if peer.phase == AWAY:
                return f"{peer.replica_id} is busy"
            busy = next((m for m in roster.members() if m is not peer and m.phase in (BUSY, AWAY)), None)
            cause = f" while {busy.replica_id} is busy" if busy else ""
            return f"{peer.replica_id} requested a new quorum{cause}"
    return None


def wanted_change(roster: Roster, exclusions: forming.Exclusions) -> str | None:
    """Describe a request to join or leave, or return None. Assumes that no member has fenced for another reason."""
    for peer in filter(roster.counts, roster.peers.values()):
        if peer.leaving:
            return f"{peer.replica_id} wants to leave"
        if forming.admissible(peer, exclusions, roster) and _has_member_protocol(peer, roster):
            return f"{peer.replica_id} wants to join"
    return None


def _has_member_protocol(peer: Peer, roster: Roster) -> bool:
    """Return True if there is no last quorum, or one of its members uses the same protocol as ``peer``.

    Until a member has sent its hello, the newcomer may still be refused, so it must not end their quorum (rule L7).
    """
    return roster.q_last is None or any(member.protocol == peer.protocol for member in roster.members())


def first_request_ms(roster: Roster, starts_anew: bool) -> int:
    """Return when the first valid quorum request arrived. During a run, only requests from members count."""
    is_first = starts_anew or roster.q_last is None or roster.run_has_ended()
    peers = roster.peers.values() if is_first else roster.members()
    return min((peer.requested_ms for peer in peers if roster.counts(peer)), default=NEVER_MS)


def inform(roster: Roster, round_: QuorumRound | None) -> None:
    """Send the last quorum or its revocation to each process that lacks it, once per session."""
    quorum = roster.q_last
    if quorum is None:
        return
    for peer in roster.peers.values():
        # A process that has fenced the quorum needs neither it nor its revocation.
        if not peer.connected or peer.position.fenced_id >= quorum.id:
            continue
        if not roster.is_member(peer):
            if peer.had_quorum:
                _revoke(roster, peer, Revoke(quorum.id, True, "this group is not in the latest quorum"))
        elif round_ is not None:
            _revoke(roster, peer, Revoke(quorum.id, round_.now, round_.reason))
        elif peer.offered is None and (peer.adopted is None or peer.adopted.id < quorum.id):
            # The member has reconnected, and the quorum that was sent on its old session never reached it.
            peer.offered = quorum
            roster.send(peer, QuorumFormed(quorum))


def _revoke(roster: Roster, peer: Peer, revoke: Revoke) -> None:
    """Send ``revoke`` if it is for a later quorum than the session's last revocation, or makes that one urgent."""
    if peer.revoked is None or (peer.revoked.quorum_id, peer.revoked.now) < (revoke.quorum_id, revoke.now):
        peer.revoked = revoke
        roster.send(peer, revoke)
