"""When a round opens, how urgent it is, and what the members are told of it (rule L2)."""

from __future__ import annotations

from dataclasses import dataclass, field

from lighthouse.common.messages import AWAY, QuorumFormed, Revoke
from lighthouse.core import forming
from lighthouse.core.blame import Blame
from lighthouse.core.clock import NEVER_MS
from lighthouse.core.peer import Peer
from lighthouse.core.roster import LEFT, Roster


@dataclass(slots=True)
class Round:
    """A new quorum is being formed."""

    reason: str
    now: bool
    """False if the members may go on to the next step boundary."""
    first_request_ms: int = NEVER_MS
    total_loss_since_ms: int = NEVER_MS
    awaited: set[Peer] = field(default_factory=set[Peer])
    """The members whose quorum requests are still missing."""


def missing_member(roster: Roster) -> str | None:
    """Which member the last quorum has lost, and how; None if it has them all."""
    for process in roster.ranks:
        peer, name = roster.peer(process), process.replica_id
        if peer is None:
            why = roster.gone.get(process, "no longer there")
            return f"{name} has left in good order" if why == LEFT else f"{name} is gone: {why}"
        if peer.overdue:
            return f"{name} is overdue"
        if peer.lost:
            return f"{name} is lost: {peer.lost_because}"
    return None


def fenced_member(roster: Roster) -> str | None:
    """Which member has given the last quorum up and wants another; None if none has."""
    for peer in roster.members():
        if roster.counts(peer) and not peer.leaving:
            return f"{peer.replica_id} {'is busy' if peer.phase == AWAY else 'gave the quorum up'}"
    return None


def wanted_change(roster: Roster, blame: Blame) -> str | None:
    """Who wants to join or to leave, given that no member has fenced for another reason; None if nobody does."""
    for peer in filter(roster.counts, roster.peers.values()):
        if peer.leaving:
            return f"{peer.replica_id} wants to leave"
        if forming.admissible(peer, blame, roster) and _speaks_like_the_members(peer, roster):
            return f"{peer.replica_id} wants to join"
    return None


def _speaks_like_the_members(peer: Peer, roster: Roster) -> bool:
    """False until a member has said hello: the newcomer may yet be refused, and must not end their quorum (rule L7)."""
    return roster.q_last is None or any(member.protocol == peer.protocol for member in roster.members())


def first_request_ms(roster: Roster) -> int:
    """When the first quorum request came that counts. While a run goes on, only those of its members do."""
    peers = roster.peers.values() if roster.q_last is None or roster.run_has_ended() else roster.members()
    return min((peer.requested_ms for peer in peers if roster.counts(peer)), default=NEVER_MS)


def inform(roster: Roster, round_: Round | None) -> None:
    """Send the last quorum or its revocation to each process that lacks it, once a session."""
    quorum = roster.q_last
    if quorum is None:
        return
    for peer in roster.peers.values():
        if not peer.connected or peer.position.fenced_id >= quorum.id:
            continue
        if not roster.is_member(peer):
            if peer.had_quorum:
                _revoke(roster, peer, Revoke(quorum.id, True, "it is not in the last quorum"))
        elif round_ is not None:
            _revoke(roster, peer, Revoke(quorum.id, round_.now, round_.reason))
        elif peer.offered is None and (peer.adopted is None or peer.adopted.id < quorum.id):
            peer.offered = quorum
            roster.send(peer, QuorumFormed(quorum))


def _revoke(roster: Roster, peer: Peer, revoke: Revoke) -> None:
    if peer.revoked is None or (peer.revoked.quorum_id, peer.revoked.now) < (revoke.quorum_id, revoke.now):
        peer.revoked = revoke
        roster.send(peer, revoke)
