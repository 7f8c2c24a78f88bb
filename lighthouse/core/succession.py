"""Decides when a successor is a member beside its predecessor, and when it replaces it (rule L11)."""

from __future__ import annotations

from dataclasses import replace

from lighthouse.common.messages import Member, Quorum
from lighthouse.core.forming import Plan
from lighthouse.core.peer import Peer
from lighthouse.core.roster import LEFT, Roster


def without_replaced(plan: Plan, roster: Roster) -> Plan:
    """Drop each predecessor that would be a joiner beside its successor. Neither would compute their micro-batches."""
    replaced = [old for old, _ in _pairs(plan, roster) if old.process not in plan.holders]
    return _without(plan, replaced) if replaced else plan


def without_successors(plan: Plan, roster: Roster) -> Plan | None:
    """End the plan's successors, so that rule L8 evicts no group because of them. Return None if it has none."""
    successors = [new for _, new in _pairs(plan, roster)]
    for peer in successors:
        roster.retire(peer.process, "the quorums with this successor have failed to commit a step")
    return _without(plan, successors) if successors else None


def members_of(plan: Plan, roster: Roster) -> tuple[Member, ...]:
    """Return the members of the quorum that ``plan`` describes."""
    successors = {new for _, new in _pairs(plan, roster)}
    return tuple(
        Member(p.process, p.address, p.process in plan.holders, p in successors) for p in plan.members
    )


def retire_predecessors(quorum: Quorum, roster: Roster) -> None:
    """Remove each predecessor whose successor is in ``quorum`` without it."""
    for name, successor in list(roster.successors.items()):
        rank = quorum.rank_of(successor.process)
        if rank is not None and not quorum.members[rank].successor:
            old = roster.peers[name]
            reason = LEFT if old.leaving else f"replaced by {successor.process}"
            roster.retire(old.process, reason, left=True, succeeded=True)


def _pairs(plan: Plan, roster: Roster) -> list[tuple[Peer, Peer]]:
    pairs = ((roster.peers[name], new) for name, new in roster.successors.items())
    return [(old, new) for old, new in pairs if old in plan.members and new in plan.members]


def _without(plan: Plan, peers: list[Peer]) -> Plan:
    return replace(plan, members=tuple(peer for peer in plan.members if peer not in peers))
