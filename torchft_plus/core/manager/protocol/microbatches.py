"""Assigns the micro-batches of a constant global batch (rule M13). Pure, and the same on every member.

A step has a fixed number of micro-batches, each with an index. An index reads from the same data in every step, so
moving it to another group needs a new reader there. The wire messages call the indices ``shards``.

With ``policy.wait``, each group keeps its own micro-batch, and a step takes all of them or none:

- A quorum with fewer members than micro-batches takes no step, and a joiner takes none before it has the state.
- If a round still lacks a micro-batch, because a fetch has failed, nobody votes. All members fence, and the joiner
  fetches again in the next quorum.
- If a member abstains, all do.

With ``exact_sums``, a step that lacks a micro-batch is skipped, because its size depends on the assignment.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field

from torchft_plus.core.manager.protocol import balance
from torchft_plus.core.manager.protocol.proof import Finding, Order
from torchft_plus.pb import peer_pb2 as pb


@dataclass(frozen=True, slots=True)
class Coverage:
    """How the blocks of a round cover the micro-batches. Members are identified by replica rank."""

    excluded: frozenset[int]
    """Members that must withdraw their contribution."""
    top_ups: dict[int, list[int]]
    """Micro-batches that members have to compute before the step is reduced again."""
    covered: int
    """The number of micro-batches in the sum."""
    next_step: dict[int, list[int]]
    """The micro-batches of each in-sync member in the step after this one."""
    moved: Sequence[balance.Move] = ()
    """The moves in ``next_step`` that are due to the members' speeds."""
    announced: Sequence[balance.Move] = ()
    """Moves that follow once their targets have opened the readers."""
    awaited: Sequence[int] = ()
    """With ``policy.wait``, the micro-batches that no in-sync member has. The round must not be voted on."""
    audits_canary: bool = False
    """Whether the next step has an audit, because a canary waits for one."""
    postponed: frozenset[int] = frozenset()
    """The micro-batches that no member has computed. If the round is final, they may come in the next step."""
    proofs: Mapping[int, Finding] = field(default_factory=dict[int, Finding])
    """What the round shows about each unproven member (rule M29)."""
    next_proof: Order | None = None
    """The comparison that the next step makes for the unproven members, if any."""

    @property
    def is_final(self) -> bool:
        """True if the round may be voted on."""
        return not (self.excluded or self.top_ups or self.awaited)


def cover(
    policy: pb.BatchPolicy,
    work: Sequence[pb.ShardWork],
    distrusted: Collection[int] = (),
    by_speed: bool = False,
    unproven: Collection[int] = (),
) -> Coverage:
    """Compare the micro-batches that the members have computed with the whole batch.

    Args:
        policy: The run's batch policy.
        work: The work of all in-sync members, in rank order. If two have the same micro-batch, the later one is
            excluded (F44).
        distrusted: Members to exclude regardless of their micro-batches.
        by_speed: All members of the quorum assign micro-batches by speed. Otherwise all spread them evenly.
        unproven: Members that get no top-up, and are excluded if they have micro-batches.
    """
    # The members whose gradients count, with their micro-batches. These are disjoint, and ``taken`` is their union.
    counted: dict[int, Sequence[int]] = {}
    taken = set[int]()
    excluded = set[int]()
    dropped = set[int]()
    for entry in work:
        if entry.abstains:
            # A batch that is dropped is used up, so it is not topped up (F27).
            if entry.dropped:
                dropped.update(entry.shards)
        elif entry.replica_rank in unproven:
            if entry.shards:
                excluded.add(entry.replica_rank)
        elif entry.replica_rank in distrusted or not taken.isdisjoint(entry.shards):
            excluded.add(entry.replica_rank)
        else:
            counted[entry.replica_rank] = entry.shards
            taken.update(entry.shards)

    if policy.wait:
        own = {entry.replica_rank: list(entry.shards) for entry in work}
        awaited = sorted(set(range(policy.shards)).difference(*own.values()))
        if len(taken | dropped) < policy.shards:
            # Nobody can stand in for a member that abstains, so all take their batches again.
            excluded.update(counted)
        return Coverage(frozenset(excluded), top_ups={}, covered=len(taken), next_step=own, awaited=awaited)

    postponed = frozenset(range(policy.shards)) - taken - dropped
    missing = set(postponed) if policy.top_up else set[int]()
    # With ``proves_idle``, an unproven member gets no micro-batches, because its scalars would include the repeated one.
    takers = [entry for entry in work if not (policy.proves_idle and entry.replica_rank in unproven)]
    top_ups: dict[int, list[int]] = {}
    # Until some member has measured its speed, the micro-batches are spread evenly.
    if by_speed and any(entry.cost_us for entry in work):
        if missing and counted:
            helpers = [entry for entry in work if entry.replica_rank in counted]
            top_ups = balance.top_ups(policy, helpers, missing)
        next_step, moved, announced = balance.rebalance(policy, takers)
        return Coverage(
            frozenset(excluded), top_ups, len(taken), next_step, moved, announced, postponed=postponed
        )

    if missing:
        for rank, assigned in assign(policy, counted, without=dropped - taken).items():
            more = [microbatch for microbatch in assigned if microbatch not in taken]
            if more:
                top_ups[rank] = more
    next_step = assign(policy, {entry.replica_rank: entry.shards for entry in takers})
    return Coverage(frozenset(excluded), top_ups, len(taken), next_step, postponed=postponed)


def assign(
    policy: pb.BatchPolicy, held: Mapping[int, Sequence[int]], without: Collection[int] = ()
) -> dict[int, list[int]]:
    """Spread the micro-batches evenly, moving as few as possible, because a moved micro-batch needs a new data reader.

    Args:
        policy: The number of micro-batches, and the limits on groups.
        held: The members that can compute, each with its current micro-batches.
        without: Micro-batches to leave unassigned.
    """
    free = set(range(policy.shards)).difference(without)
    fullest_first = sorted(held, key=lambda rank: (-len(held[rank]), rank))
    active = fullest_first[: policy.active_groups or None]
    # The remainder goes to the first places, which are those of the members that already hold the most.
    quotas = {
        rank: min(len(range(place, len(free), len(active))), policy.max_micro_batches or len(free))
        for place, rank in enumerate(active)
    }
    assignment: dict[int, list[int]] = {rank: [] for rank in held}
    # Each member keeps as many of its own as its quota allows, before any of the others are handed out.
    for rank, quota in quotas.items():
        assignment[rank] = [microbatch for microbatch in held[rank] if microbatch in free][:quota]
        free.difference_update(assignment[rank])
    left = iter(sorted(free))
    for rank, quota in quotas.items():
        assignment[rank] += [next(left) for _ in range(quota - len(assignment[rank]))]
    return assignment


def waiting(policy: pb.BatchPolicy) -> pb.BatchPolicy:
    """Return what ``policy`` becomes in a flat loop, which cannot compute another group's micro-batch."""
    return pb.BatchPolicy(shards=policy.shards, wait=True)


def common_policy(policy: pb.BatchPolicy) -> pb.BatchPolicy:
    """Return the part of ``policy`` that must be equal in all groups. They agree on the rest in every round."""
    common = pb.BatchPolicy()
    common.CopyFrom(policy)
    common.balance = False
    common.opens_ahead = False
    return common
