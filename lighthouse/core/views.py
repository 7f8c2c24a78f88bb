"""Snapshots of the roster for status displays and tools."""

from __future__ import annotations

from lighthouse.core.blame import Blame
from lighthouse.core.interface import PeerView
from lighthouse.core.peer import NOWHERE, Peer
from lighthouse.core.roster import Roster


def peer_views(roster: Roster, blame: Blame, now_ms: int) -> tuple[PeerView, ...]:
    """Return a view of every known process, including pending incarnations and standbys."""
    peers = [_peer_view(peer, roster, blame, now_ms) for peer in roster.peers.values()]
    waiting = [
        PeerView(p.process, True, p.request is not None, state, p.hello.position, p.hello.address, 0)
        for state, processes in (("pending", roster.pending), ("standby", roster.standbys))
        for p in processes.values()
    ]
    return (*peers, *waiting)


def _peer_view(peer: Peer, roster: Roster, blame: Blame, now_ms: int) -> PeerView:
    if peer.lost:
        state = "lost"
    elif peer.overdue:
        state = "overdue"
    elif blame.is_out(peer.replica_id, now_ms):
        state = "excluded"
    else:
        state = "member" if roster.is_member(peer) else "joiner"
    asked, silent_ms = peer.request is not None, now_ms - peer.heard_ms
    position = None if peer.position is NOWHERE else peer.position
    return PeerView(peer.process, peer.connected, asked, state, position, peer.address, silent_ms)
