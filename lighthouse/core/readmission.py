"""An evicted group must reach every member before it is readmitted (rule L8).

Otherwise one broken link would stall the healthy groups after every delay.

The probe tests one direction and only the leaders. It is skipped if no quorum can form without the group, and
for torchft's managers, which cannot make it.
"""

from __future__ import annotations

from lighthouse.common.messages import Member, Probe, Probed
from lighthouse.common.versions import UNVERSIONED
from lighthouse.core.blame import Blame
from lighthouse.core.peer import Peer
from lighthouse.core.roster import Roster


def probe_links(roster: Roster, blame: Blame) -> None:
    """Readmit each evicted group whose delay is over if it has reached all members, or else ask it to try."""
    now_ms = roster.timer.now_ms
    for replica_id in blame.awaiting_probe(now_ms):
        peer = roster.peers.get(replica_id)
        if peer is None or not peer.connected:
            continue
        members = _members_to_reach(roster, peer)
        can_probe = peer.protocol != UNVERSIONED
        has_reached_all = all(m.process in peer.reached for m in members)
        if has_reached_all or not can_probe:
            blame.readmit(replica_id)
        elif roster.timer.poll(peer.probe_ms):
            roster.send(peer, Probe(members))
            peer.probe_ms = now_ms + roster.config.timeouts.timeout_ms  # In case no answer comes.
            roster.timer.poll(peer.probe_ms)


def on_probed(roster: Roster, peer: Peer, probed: Probed) -> str | None:
    """Record a probe's result. Return a message if there are unreachable members and they differ from last time."""
    peer.reached = frozenset(probed.reached)
    peer.probe_ms = roster.timer.now_ms + roster.config.timeouts.heartbeat_timeout_ms
    before = peer.unreached
    peer.unreached = tuple(m for m in _members_to_reach(roster, peer) if m.process in probed.unreached)
    if not peer.unreached or peer.unreached == before:
        return None
    names = ", ".join(f"{m.process.replica_id} at {m.address}" for m in peer.unreached)
    return f"{peer.replica_id} stays evicted because it cannot reach {names}: check the link between them"


def _members_to_reach(roster: Roster, peer: Peer) -> tuple[Member, ...]:
    return tuple(
        Member(m.process, m.address, False) for m in roster.members() if not m.lost and m is not peer
    )
