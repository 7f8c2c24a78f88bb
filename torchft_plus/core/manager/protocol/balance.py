"""Assigns the micro-batches of a constant batch by speed (rule M13). A pure function of one round's blocks.

Members whose speed is indistinguishable from the median's are *typical*. They count as exactly equal, and get even
shares. Micro-batches start to move only if that shortens the step even at the unfavourable ends of the estimates' margins,
so noise moves nothing. A micro-batch is first announced to its receiver. It moves once the receiver has opened its reader,
if the move is still worthwhile then.

``most`` is the largest number of micro-batches that one member may hold.

All members must get the same result, so the arithmetic uses only operations that IEEE 754 rounds exactly. A change of
these rules needs a new flag beside ``ControlBlock.balances``.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from torchft_plus.pb import peer_pb2 as pb

_MARGIN = 0.4
"""The relative error of an estimate from one step. It is three standard errors of a median if steps vary by 10 %."""
_LEAST_GAIN = 0.03
_NOISE_US = 5_000
"""A smaller difference between two members' steps may be one time slice of a busy machine."""
_EXCHANGE_FACTOR = 1.3
"""An active member is exchanged for a spare only if it is slower by this factor."""


class Move(NamedTuple):
    """A micro-batch that changes hands because of the members' speeds. Members are identified by replica rank."""

    microbatch: int
    source: int
    target: int


class Rebalancing(NamedTuple):
    """The assignment for the next step."""

    assignment: dict[int, list[int]]
    moved: list[Move]
    """Moves that ``assignment`` includes."""
    announced: list[Move]
    """Moves that wait for their readers."""


@dataclass(slots=True)
class _Member:
    """A member while the assignment is being worked out."""

    rank: int
    work: pb.ShardWork
    """What it has reported. This is never changed."""
    held: list[int]
    """Its micro-batches in the assignment so far. Once ``_members`` has returned, no two members hold the same one."""
    measured_us: int
    """The time of one micro-batch as it has reported it, or 0 if unknown."""
    cost: float = 1.0
    """The time of a micro-batch that the assignment assumes, as a multiple of the median member's."""
    spread: float = 1.0
    """The true time is within this factor of ``cost``. Exactly 1 for a typical member."""

    @property
    def is_untried(self) -> bool:
        """Whether it is idle, and has no recent measurement."""
        return not self.held and (not self.measured_us or self.work.retry)

    @property
    def is_new(self) -> bool:
        """Whether it has just joined. It then gets its micro-batches whatever the speeds are."""
        return not self.measured_us and (not self.held or self.work.proof.need != pb.Proof.NONE)


def rebalance(policy: pb.BatchPolicy, work: Sequence[pb.ShardWork]) -> Rebalancing:
    """Assign the micro-batches of the next step to the members of ``work``, which is in rank order."""
    members, free = _members(policy, work)
    active = _active(policy, members)
    most = policy.max_micro_batches or policy.shards
    if len(active) < len(members):
        # The other members are spares, and give up what they hold.
        active_ranks = {member.rank for member in active}
        for member in members:
            if member.rank not in active_ranks:
                free.update(member.held)
                member.held = []
    if free:
        _fill(active, free, most)
    moved: list[Move] = []
    announced: list[Move] = []
    if exchange := _find_exchange(members, active):
        slow, spare = exchange
        moves = [Move(microbatch, slow.rank, spare.rank) for microbatch in slow.held]
        if set(slow.held).issubset(spare.work.opened):
            moved = moves
            spare.held = slow.held
            slow.held = []
        else:
            announced = moves
    elif _is_uneven(active, most):
        moved, announced = _level(active, most)
    return Rebalancing({member.rank: member.held for member in members}, moved, announced)


def top_ups(
    policy: pb.BatchPolicy, counted: Sequence[pb.ShardWork], missing: Collection[int]
) -> dict[int, list[int]]:
    """Distribute the ``missing`` micro-batches of a step among the ``counted`` members, in proportion to their speeds."""
    members, _ = _members(policy, counted)
    _fill(_active(policy, members), missing, policy.max_micro_batches or policy.shards)
    added: dict[int, list[int]] = {}
    for member in members:
        more = [microbatch for microbatch in member.held if microbatch in missing]
        if more:
            added[member.rank] = more
    return added


def _members(policy: pb.BatchPolicy, work: Sequence[pb.ShardWork]) -> tuple[list[_Member], set[int]]:
    """Return the members with their assumed costs, and the micro-batches that none holds."""
    members = [_Member(entry.replica_rank, entry, entry.shards[:], entry.cost_us) for entry in work]
    free = set(range(policy.shards))
    most = policy.max_micro_batches or policy.shards
    # A micro-batch that was computed again for a member that abstained stays with the member whose gradient counted.
    for member in sorted(members, key=lambda member: member.work.abstains):
        if len(member.held) > most or not free.issuperset(member.held):
            member.held = [microbatch for microbatch in member.held if microbatch in free][:most]
        free.difference_update(member.held)

    measured = [member for member in members if member.measured_us]
    if not measured:
        return members, free
    # An idle member is not measured, so its time may be out of date. It sets the standard only if no other can.
    working = [member for member in measured if member.held] or measured
    median = sorted(working, key=lambda member: member.measured_us)[(len(working) - 1) // 2]
    typical_us = median.measured_us
    typical_count = len(median.held)
    noise_us = _NOISE_US / max(1, typical_count)
    extra_margin = _margin(median) + _LEAST_GAIN
    for member in measured:
        difference_us = abs(member.measured_us - typical_us)
        if difference_us <= noise_us or member.is_untried:
            continue
        margin = _margin(member)
        # Hysteresis: it takes a larger difference to lose an even share than to stay without one.
        has_even_share = abs(len(member.held) - typical_count) <= 1
        limit = margin + extra_margin if has_even_share else margin
        if difference_us > limit * min(member.measured_us, typical_us):
            member.cost = member.measured_us / typical_us
            member.spread = 1 + margin
    return members, free


def _margin(member: _Member) -> float:
    """Return the relative error of a member's measured time."""
    return _MARGIN / math.sqrt(member.work.samples or 1)


def _active(policy: pb.BatchPolicy, members: list[_Member]) -> list[_Member]:
    """Return the members that may compute: those that hold micro-batches, and then the fastest of the others."""
    limit = min(policy.active_groups or policy.shards, policy.shards)
    if len(members) <= limit:
        return members
    return sorted(members, key=lambda member: (not member.held, member.cost, member.rank))[:limit]


def _fill(active: Sequence[_Member], microbatches: Collection[int], most: int) -> None:
    """Give each of ``microbatches`` to the member that would finish it first, until each holds ``most``."""
    # A heap by the time at which a member would finish one more. The rank breaks ties in the same way on all members.
    takers = [
        ((len(member.held) + 1) * member.cost, member.rank, member)
        for member in active
        if len(member.held) < most
    ]
    heapq.heapify(takers)
    for microbatch in sorted(microbatches):
        if not takers:
            return
        _, rank, member = heapq.heappop(takers)
        member.held.append(microbatch)
        if len(member.held) < most:
            heapq.heappush(takers, ((len(member.held) + 1) * member.cost, rank, member))


def _find_exchange(members: Sequence[_Member], active: Sequence[_Member]) -> tuple[_Member, _Member] | None:
    """Return a slow active member and the spare that should replace it, or None.

    A spare without a recent measurement is assumed to be as fast as the fastest member has been.
    """
    if len(active) == len(members) or not all(member.held for member in active):
        return None
    measured = [member for member in active if member.measured_us]
    if not measured:
        return None
    best_us = min(member.work.best_us or member.measured_us for member in members if member.measured_us)

    def at_most_us(spare: _Member) -> float:
        return best_us if spare.is_untried else spare.measured_us * (1 + _margin(spare))

    def at_least_us(member: _Member) -> float:
        return member.measured_us / (1 + _margin(member))

    spare = min((member for member in members if not member.held), key=at_most_us)
    slow = max(measured, key=at_least_us)
    gain_us = (at_least_us(slow) - at_most_us(spare)) * len(slow.held)
    is_worthwhile = at_least_us(slow) > _EXCHANGE_FACTOR * at_most_us(spare) and gain_us > _NOISE_US
    return (slow, spare) if is_worthwhile else None


def _is_uneven(active: Sequence[_Member], most: int) -> bool:
    """Return True if some member certainly finishes later than another would with one more micro-batch."""
    latest = max([len(member.held) * member.cost / member.spread for member in active], default=0.0)
    return any(
        (len(member.held) + 1) * member.cost * member.spread < latest
        for member in active
        if len(member.held) < most
    )


def _level(active: Sequence[_Member], most: int) -> tuple[list[Move], list[Move]]:
    """Move micro-batches from the members that finish last to those that finish first. Returns (moved, announced)."""
    counts = _best_counts(active, most)
    # The micro-batches that may move, each with its holder. A holder offers its last ones first.
    surplus = {
        microbatch: member
        for member in active
        if counts[member.rank] < len(member.held)
        for microbatch in reversed(member.held)
    }
    # The number of micro-batches that each member has to give up, or to receive if negative.
    excess = {member.rank: len(member.held) - counts[member.rank] for member in active}
    takers = [member for member in active if excess[member.rank] < 0]
    moved: list[Move] = []
    announced: list[Move] = []

    def hand_over(microbatch: int, taker: _Member, *, is_open: bool, is_new: bool) -> None:
        """Move or announce ``microbatch``, if its holder still has one too many."""
        giver = surplus.pop(microbatch, None)
        if giver is None or excess[giver.rank] <= 0:
            return
        excess[giver.rank] -= 1
        excess[taker.rank] += 1
        move = Move(microbatch, giver.rank, taker.rank)
        if not is_open and not is_new:
            announced.append(move)
            return
        giver.held.remove(microbatch)
        taker.held.append(microbatch)
        # A new member gets its share at once. That is not due to the speeds, so it is not listed as a move.
        if not is_new:
            moved.append(move)

    # All takers first get the micro-batches whose readers they have opened, so that no other taker is given those.
    for taker in takers:
        is_new = taker.is_new  # Read in advance, because receiving a micro-batch can change it.
        for microbatch in taker.work.opened:
            if excess[taker.rank]:
                hand_over(microbatch, taker, is_open=True, is_new=is_new)
    for taker in takers:
        is_new = taker.is_new
        while excess[taker.rank]:
            hand_over(next(iter(surplus)), taker, is_open=False, is_new=is_new)
    return moved, announced


def _best_counts(active: Sequence[_Member], most: int) -> dict[int, int]:
    """Return the numbers of micro-batches with which the last member finishes soonest, changing as few as possible."""
    counts = {member.rank: len(member.held) for member in active}
    # A member that was too slow for any micro-batch is tried with one, because it may still be.
    limits = {member.rank: 1 if member.is_untried and member.measured_us else most for member in active}
    costs = {member.rank: member.cost for member in active}
    # Two heaps of (time, rank). The first giver is the member that finishes last, so its time is negated. The first
    # taker is the member that would finish one more micro-batch soonest.
    givers = [(-count * costs[rank], rank) for rank, count in counts.items() if count]
    takers = [((count + 1) * costs[rank], rank) for rank, count in counts.items() if count < most]
    heapq.heapify(givers)
    heapq.heapify(takers)
    while givers and takers:
        negated_giver_end, giver = heapq.heappop(givers)
        taker_end, taker = heapq.heappop(takers)
        if taker_end >= -negated_giver_end:
            break
        counts[giver] -= 1
        counts[taker] += 1
        if counts[giver]:
            heapq.heappush(givers, (-counts[giver] * costs[giver], giver))
        if counts[taker] < limits[taker]:
            heapq.heappush(takers, ((counts[taker] + 1) * costs[taker], taker))
    return counts
