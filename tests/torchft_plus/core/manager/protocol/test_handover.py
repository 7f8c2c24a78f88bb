"""A returning group gets neither micro-batches nor a proof before it has opened their readers (rules M13, M29)."""

from dataclasses import replace

import pytest
from simulator.seeds import settings_of
from simulator.simulation import Simulation

from torchft_plus.core.manager.protocol.handover import await_readers
from torchft_plus.core.manager.protocol.microbatches import cover
from torchft_plus.core.manager.protocol.proof import Finding, InSyncMember, Order, Outcome, Trust, order_proof
from torchft_plus.pb import peer_pb2 as pb


def next_step(shares, opened, by_speed=True, opens_ahead=True, **options):
    """``opened`` has an entry for each unproven member."""
    policy = pb.BatchPolicy(**{"shards": sum(map(len, shares.values())), "top_up": True} | options)
    work = [
        pb.ShardWork(
            replica_rank=rank,
            shards=microbatches,
            cost_us=1000 * bool(microbatches),
            opened=opened.get(rank),
            opens_ahead=opens_ahead or rank > 0,
            proof={"need": pb.Proof.RETURNED * (rank in opened)},
        )
        for rank, microbatches in shares.items()
    ]
    findings = dict.fromkeys(opened, Finding(Outcome.PENDING))
    coverage = cover(policy, work, (), by_speed, opened)
    order = order_proof(
        policy, [InSyncMember(one, 0, 0, Trust.FULL) for one in work], findings, coverage.next_step
    )
    coverage = replace(coverage, next_step=order.assignment, proofs=findings, next_proof=order)
    return await_readers(policy, work, coverage)


def coming(coverage, rank):
    return sorted(move.microbatch for move in coverage.announced if move.target == rank)


@pytest.mark.parametrize("by_speed", [True, False])
@pytest.mark.parametrize("options", [{}, {"active_groups": 2}, {"proves_idle": True}], ids=str)
def test_the_others_keep_their_shards_until_the_announced_ones_are_open(by_speed, options):
    shares = {0: [0, 1, 2, 3, 8, 10], 1: [4, 5, 6, 7, 9, 11], 2: []}
    waiting = next_step(shares, {2: []}, by_speed, **options)
    assert {2: []} | waiting.next_step == shares and waiting.next_proof is None
    ready = next_step(shares, {2: coming(waiting, 2)}, by_speed, **options)
    assert sorted([ready.next_proof.microbatch, *ready.next_step.get(2, ())]) == coming(waiting, 2)
    assert not ready.announced and not ready.moved


def test_one_returning_group_does_not_wait_for_another():
    shares = {0: [0, 1, 4, 6], 1: [2, 3, 5, 7], 2: [], 3: []}
    announced = coming(next_step(shares, {2: [], 3: []}), 3)
    coverage = next_step(shares, {2: [], 3: announced})
    assert list(coverage.next_proof.repeats) == [3] and not coverage.next_step[2]
    assert sorted(microbatch for share in coverage.next_step.values() for microbatch in share) == list(
        range(8)
    )


@pytest.mark.parametrize("ready", [[1], [2], [1, 2]])
def test_a_second_witness_and_the_returning_group_wait_for_each_other(ready):
    policy, shares = pb.BatchPolicy(shards=2, top_up=True), {0: [0], 1: [1], 2: []}
    work = [
        pb.ShardWork(replica_rank=rank, shards=microbatches, opened=[0] * (rank in ready), opens_ahead=True)
        for rank, microbatches in shares.items()
    ]
    order = Order(0, 0, {1: 1, 2: 8}, shares)
    coverage = await_readers(policy, work, replace(cover(policy, work), next_proof=order))
    expected = (order, [], []) if len(ready) == 2 else (None, [0], [0])
    assert (coverage.next_proof, coming(coverage, 1), coming(coverage, 2)) == expected


def test_a_shard_without_a_holder_is_assigned_at_once():
    coverage = next_step({0: [0], 1: []}, {1: []}, shards=2, max_micro_batches=1)
    assert coverage.next_step == {0: [0], 1: [1]} and coverage.next_proof


def test_nothing_waits_beside_a_member_that_does_not_know_the_rule():
    assert next_step({0: [0, 1], 1: []}, {1: []}, opens_ahead=False).next_proof


@pytest.mark.parametrize("seed", [2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(3, 6))])
def test_a_simulated_run_keeps_its_promises(seed):
    settings = settings_of(seed, "shards")
    settings.batch.opens_ahead = True
    assert Simulation(settings).run().quorums
