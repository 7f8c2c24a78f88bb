"""Pure functions that choose a quorum's base, the head from which it continues (rules L4, L5, R3)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from lighthouse.common.messages import Head, Position, Quorum, Vote


@dataclass(frozen=True, slots=True)
class Base:
    """The chosen head, and whether it is a step that was rolled forward."""

    head: Head
    rolled_forward: bool


def choose_base(q_last: Quorum, evidence: Sequence[Position]) -> Base:
    """Return the latest head that ``q_last`` may have committed (rule L4).

    A commit under ``q_last`` needed the yes vote of every member, so any fenced member bounds its commits. The result
    is the greatest head among them, or the next step if all of them have voted for it.

    Args:
        q_last: The last quorum formed.
        evidence: Positions of fenced members of ``q_last`` (fenced_id >= its id); at least one.
    """
    assert evidence, "one fenced member of the last quorum is the evidence"
    committed = [p.head for p in evidence if p.head.quorum_id == q_last.id]
    head = max(committed, key=lambda h: h.step, default=q_last.base)
    next_vote = Vote(head.step + 1, q_last.id)
    # A member that is missing may have seen all votes and committed, and no evidence rules that out.
    if all(p.voted == next_vote for p in evidence):
        return Base(Head(next_vote.step, q_last.id), rolled_forward=True)
    return Base(head, rolled_forward=False)


def holds(position: Position, base: Head) -> bool:
    """Return True if this member has the state of ``base`` or everything it needs to commit it (rule L4).

    It must be in sync either way: a joiner that voted holds the averages of the step, but not the state to apply
    them to.
    """
    vote = Vote(base.step, base.quorum_id)
    return position.in_sync and (position.head == base or position.voted == vote)


def holds_after_reload(position: Position, base: Head) -> bool:
    """Like ``holds``, for a quorum whose members first load their checkpoint (rules L5, R4)."""
    return holds(position, base) or position.disk_head == base


def choose_restart_base(positions: Iterable[Position]) -> Head | None:
    """Return the newest head that any process has in memory or on disk, or None (rules L5, R3).

    Heads at step 0 can differ in their digests. The first one wins, so pass the positions in a stable order.
    """
    heads: list[Head] = []
    for position in positions:
        if position.in_sync:
            heads.append(position.head)
        if position.disk_head is not None:
            heads.append(position.disk_head)
    return max(heads, key=lambda h: h.order, default=None)
