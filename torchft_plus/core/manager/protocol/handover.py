"""Keeps a micro-batch with its holder until the next one has opened its reader (rules M13, M29). Pure.

Opening data may take minutes. A returning group therefore learns its micro-batches, and that of its proof, while the others still
compute them. Only a micro-batch without a holder is assigned at once, because no step is whole without it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from torchft_plus.core.manager.protocol.balance import Move
from torchft_plus.core.manager.protocol.microbatches import Coverage, cover
from torchft_plus.core.manager.protocol.proof import (
    Finding,
    InSyncMember,
    Outcome,
    Trust,
    kept_out,
    order_proof,
)
from torchft_plus.pb import peer_pb2 as pb


def await_readers(policy: pb.BatchPolicy, work: Sequence[pb.ShardWork], coverage: Coverage) -> Coverage:
    """Postpone the moves and the proof in ``coverage`` whose readers are not open, and announce them instead.

    Args:
        policy: The run's batch policy.
        work: The work of all in-sync members, in rank order.
        coverage: The conclusions from that work.
    """
    if not (coverage.is_final and all(entry.opens_ahead for entry in work)):
        return coverage
    unproven = kept_out(coverage.proofs)
    holders = {
        microbatch: entry.replica_rank
        for entry in work
        if not entry.abstains and entry.replica_rank in coverage.next_step
        for microbatch in entry.shards
    }
    opened = {entry.replica_rank: _open_microbatches(entry) for entry in work}
    coverage = _with_ready_provers(coverage, holders, opened)
    order = coverage.next_proof
    assignment = {rank: list(microbatches) for rank, microbatches in coverage.next_step.items()}
    working = set(holders.values())
    announced = list(coverage.announced)
    for rank, microbatches in coverage.next_step.items():
        may_count = rank not in unproven or (order is not None and rank in order.repeats)
        # An idle member takes all at once, because computing may have to wait for the thread that opens the rest.
        may_start = rank in working or opened[rank].issuperset(microbatches)
        for microbatch in microbatches:
            holder = holders.get(microbatch, rank)
            is_compared = order is not None and microbatch == order.microbatch
            may_move = may_count and may_start and microbatch in opened[rank]
            if holder == rank or is_compared or may_move:
                continue
            if len(assignment[holder]) < (policy.max_micro_batches or policy.shards):
                assignment[rank].remove(microbatch)
                assignment[holder].append(microbatch)
                announced.append(Move(microbatch, holder, rank))
    for entry in work:
        is_unchanged = set(assignment.get(entry.replica_rank, ())) == set(entry.shards)
        if is_unchanged and entry.shards:
            # The next assignment depends on the order, and should name the same micro-batches again.
            assignment[entry.replica_rank] = entry.shards[:]
    moved = [move for move in coverage.moved if move.microbatch in assignment[move.target]]
    return replace(coverage, next_step=assignment, moved=moved, announced=announced)


def _open_microbatches(entry: pb.ShardWork) -> set[int]:
    """Return the micro-batches for which a member has an open reader."""
    compared = [entry.proof.shard] if entry.proof.results else []
    return {*entry.shards, *entry.opened, *compared}


def _with_ready_provers(
    coverage: Coverage, holders: Mapping[int, int], opened: Mapping[int, set[int]]
) -> Coverage:
    """Take the members that are still opening readers out of the next proof, unless their work is needed now."""
    order = coverage.next_proof
    if order is None or order.microbatch not in holders:
        return coverage
    waiting: list[int] = []
    for rank in order.repeats:
        assigned = coverage.next_step.get(rank, ())
        is_ready = opened[rank].issuperset([order.microbatch, *assigned])
        is_needed = any(microbatch not in holders for microbatch in assigned)
        if not is_ready and not is_needed:
            waiting.append(rank)
    if waiting and order.has_second_witness:
        waiting = list(order.repeats)  # Their results can only be compared within one step.
    repeats = {rank: count for rank, count in order.repeats.items() if rank not in waiting}
    return replace(
        coverage,
        next_proof=order._replace(repeats=repeats) if repeats else None,
        announced=[*coverage.announced, *(Move(order.microbatch, order.witness, rank) for rank in waiting)],
    )


def next_work(blocks: Sequence[pb.ControlBlock], coverage: Coverage) -> dict[int, pb.ShardWork]:
    """Return, by replica rank, the work that the members of a committed round will report if the next step is as planned."""
    unproven = kept_out(coverage.proofs)
    work: dict[int, pb.ShardWork] = {}
    for entry in (entry for block in blocks for entry in block.work):
        planned = pb.ShardWork()
        planned.CopyFrom(entry)
        planned.shards[:] = coverage.next_step.get(entry.replica_rank, ())
        planned.abstains = False
        if entry.replica_rank not in unproven:
            planned.ClearField("proof")
        work[entry.replica_rank] = planned
    return work


def first_announcements(
    policy: pb.BatchPolicy, computing: Mapping[int, pb.ShardWork], missed_steps: Mapping[int, int]
) -> Sequence[Move]:
    """Return the moves that the next commit would announce if all joiners had the state in its step.

    A joiner can then open its readers in its first step with the state, instead of its second. Only its own leader computes
    this, and a wrong forecast costs only that opening: the members still assign by the readers that the blocks report.

    Args:
        policy: The run's batch policy.
        computing: By replica rank, the next step's work of the members that are no joiners.
        missed_steps: Those of every member that can get micro-batches, in rank order.
    """
    returned = pb.Proof(need=pb.Proof.RETURNED if policy.proves else pb.Proof.NONE)
    work = [
        computing.get(rank, pb.ShardWork(replica_rank=rank, opens_ahead=True, proof=returned))
        for rank in missed_steps
    ]
    members = [InSyncMember(entry, 0, missed_steps[entry.replica_rank], Trust.FULL) for entry in work]
    findings = {member.rank: Finding(Outcome.PENDING) for member in members if not member.is_proven}
    forecast = cover(policy, work, by_speed=True, unproven=findings)
    order = order_proof(policy, members, findings, forecast.next_step)
    assignment = forecast.next_step if order is None else order.assignment
    # Whatever that step must repeat or top up, its last round is final.
    final = Coverage(frozenset(), {}, forecast.covered, assignment, proofs=findings, next_proof=order)
    return await_readers(policy, work, final).announced
