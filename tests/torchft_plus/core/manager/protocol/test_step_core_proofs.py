"""The proof of a returning group in the step core (rule M29)."""

import math

import pytest
from step_driver import Driver

from lighthouse.common import exit_status
from lighthouse.common.reservations import Code
from torchft_plus.core.manager.protocol.gradient_check import Rules
from torchft_plus.core.manager.protocol.proof import (
    MAX_TRIES,
    InSyncMember,
    Outcome,
    Trust,
    judge_proofs,
    order_proof,
)
from torchft_plus.pb import peer_pb2 as pb

POLICY = pb.BatchPolicy(shards=4, top_up=True, proves=True)
RESUMED, RETURNED, DIFFERED = pb.Proof.RESUMED, pb.Proof.RETURNED, pb.Proof.DIFFERED


def results(*values, **fields):
    return [{"gradient": {"bins": [value], "norm": abs(value)}, "batches": 1} | fields for value in values]


def member(
    rank, *values, need=0, microbatches=(), missed=None, version=0, tries=0, trust=Trust.FULL, **fields
):
    proof = {"need": need, "tries": tries, "results": results(*values, **fields)}
    work = pb.ShardWork(replica_rank=rank, shards=microbatches, proof=proof)
    return InSyncMember(work, version, 9 * bool(need) if missed is None else missed, trust)


def outcomes(*members, tolerance=0.0):
    return [finding.outcome for finding in judge_proofs(members, Rules(tolerance)).values()]


@pytest.mark.parametrize(
    ("own", "theirs", "expected"),
    [
        (member(1, 1, 1, need=RETURNED), member(0, 1 + 1e-6), Outcome.PASSED),
        (member(1, 1, 1, need=RETURNED), member(0, 1.001), Outcome.DIFFERS),
        (member(1, 1, 1.001, need=RETURNED), member(0, 1.004), Outcome.DIFFERS),
        (member(1, 1, 1.001, 1, need=DIFFERED), member(0, 1.004), Outcome.PASSED),
        (member(1, 1, 1.001, 1.002, 1.003, need=DIFFERED), member(0, 1.009), Outcome.DRIFTS),
        (member(1, 1, 1.001, need=RETURNED), member(0, 1.006), Outcome.DIFFERS),
        (member(1, 1, 1.1, need=RETURNED), member(0, 1.2), Outcome.NOISY),
        (member(1, 1, 1, need=DIFFERED), member(0, 1.02, on_accelerator=True), Outcome.NEAR),
        (member(1, 1, 1, need=DIFFERED), member(0, 1.05, on_accelerator=True), Outcome.FAILED),
        (member(1, 1, 1, need=DIFFERED), member(0, 2, missed=10), Outcome.CONTRADICTED),
        (member(1, 1, math.nan, need=DIFFERED), member(0, 1), Outcome.FAILED),
        (member(1, 1, 1, need=DIFFERED), member(0, math.inf), Outcome.PENDING),
        (member(1, 1, 1, need=RETURNED), member(0, 1, batches=0), Outcome.PENDING),
        (member(1, 1, 1, need=RETURNED, tries=MAX_TRIES), member(0, math.inf), Outcome.UNTESTED),
        (member(1, 1, 1, need=RETURNED, data=1, data_varies=True), member(0, 2), Outcome.UNREPEATABLE),
        (member(1, 1, 1, need=DIFFERED, data=1), member(0, 2, data_varies=True), Outcome.UNREPEATABLE),
        (member(1, 1, 1, need=DIFFERED, data=1), member(0, 2), Outcome.FAILED),
        (member(1, 1, 1, need=DIFFERED, data_varies=True), member(0, 2), Outcome.FAILED),
        (member(1, math.nan, need=DIFFERED, data=1, data_varies=True), member(0, 2), Outcome.FAILED),
        (member(1, 1, 1.001, need=RETURNED, drifts=True), member(0, 1.004), Outcome.DRIFTS),
        (member(1, 1, 1, need=RETURNED, drifts=True), member(0, 1), Outcome.PASSED),
        (member(1, 1, 1, need=DIFFERED, drifts=True), member(0, 2), Outcome.FAILED),
        (member(1, need=RETURNED), member(0), Outcome.PENDING),
        (member(1, need=RESUMED), member(0), Outcome.PENDING),
        (member(1, need=RETURNED, version=2), member(0, version=1), Outcome.EXEMPT),
    ],
)
def test_the_outcome(own, theirs, expected):
    assert outcomes(theirs, own) == [expected]


def test_audit_tolerance_admits_a_difference_without_a_reservation():
    assert outcomes(member(0, 1.2), member(1, 1, 1.1, need=RETURNED), tolerance=0.5) == [Outcome.PASSED]


def test_without_a_proven_group_the_longest_history_is_admitted():
    returned = member(0, need=RETURNED, missed=5)
    assert outcomes(returned, member(1, need=RETURNED, missed=6)) == [Outcome.UNTESTED, Outcome.PENDING]
    assert outcomes(returned, member(1, need=RESUMED, missed=5)) == [Outcome.PENDING, Outcome.EXEMPT]


def test_an_outvoted_group_is_no_witness():
    group = member(0, 5, trust=Trust.DOUBTED), member(1), member(2, 1, 1, need=DIFFERED)
    assert outcomes(*group) == [Outcome.PENDING]


@pytest.mark.parametrize("own", [Trust.FULL, Trust.DOUBTED])
def test_an_audit_that_doubts_the_only_witness_admits_nobody(own):
    assert outcomes(member(0, trust=Trust.DOUBTED), member(1, need=RETURNED, trust=own)) == [Outcome.PENDING]


@pytest.mark.parametrize(
    ("shares", "most", "microbatch", "witness", "after"),
    [
        ({0: [0], 1: [2], 2: [1, 3]}, 0, 3, 1, {0: [0], 1: [2, 3], 2: [1]}),
        ({0: [0], 1: [2], 2: [1]}, 0, 1, 0, {0: [0, 1], 1: [2], 2: []}),
        ({0: [0], 1: [2], 2: [1]}, 1, 2, 1, {0: [0], 1: [2], 2: [1]}),
        ({0: [0, 1], 1: [2, 3], 2: []}, 0, 3, 1, {0: [0, 1], 1: [2, 3], 2: []}),
    ],
)
def test_the_witness_is_the_oldest_group_that_has_the_reader_open(shares, most, microbatch, witness, after):
    members = [
        member(0, microbatches=[0, 1], missed=3),
        member(1, microbatches=[2, 3]),
        member(2, need=RETURNED),
    ]
    policy = pb.BatchPolicy(shards=4, max_micro_batches=most)
    assert order_proof(policy, members, judge_proofs(members, Rules()), shares) == (
        microbatch,
        witness,
        {2: 2},
        after,
    )


def block(rank, *microbatches, values=(), need=0, microbatch=2):
    proof = {"need": need, "shard": microbatch, "results": results(*values)}
    work = {"replica_rank": rank, "shards": microbatches, "proof": proof}
    return {"work": [work], "weight": float(bool(microbatches)), "unproven": bool(need)}


def own(*microbatches, values, microbatch=2):
    return {"shards": microbatches, "proof": {"shard": microbatch, "results": results(*values)}}


def returned(**group):
    """Return a group that has fetched the state, and has taken the step in which it gets its order."""
    driver = Driver("bA", batch=POLICY, **group)
    driver.boundary(fetched=True)
    effects = driver.step(block(0, 0, 1, 2, 3), weight=0, warns=True)
    commit = effects.of["commit"]
    assert (commit.proof.shard, commit.proof.repeats, commit.shards) == (2, 2, [3])
    assert not effects.of["log commit"]["spare"]
    return driver


def test_a_group_counts_from_the_step_in_which_it_passes():
    driver = returned()
    effects = driver.step(block(0, 0, 1, 2, values=[1]), **own(3, values=[1, 1]))
    assert effects.of["commit"].contributed and effects.of["log proof"]["outcome"] == "passed"
    assert not effects.of["commit"].HasField("proof") and not driver.post().of["block"].unproven


def test_a_group_ends_at_its_second_difference():
    driver = returned()
    theirs = block(0, 0, 1, 2, values=[2])
    assert driver.reduce(theirs, **own(3, values=[1, 1])).of["retry"].abstains
    commit = driver.step(block(0, 0, 1, 2, 3, values=[2]), weight=0, abstains=True, **own(3, values=[1, 1]))
    assert commit.of["commit"].proof.repeats == 8
    fatal = driver.reduce(theirs, **own(3, values=[1] * 8)).of["fatal"]
    assert fatal.status == exit_status.NOT_REPRODUCIBLE and "host" not in fatal.reason


def test_an_unproven_group_drops_no_batch():
    sent = returned().post(finite=False, **own(3, values=[1, 1])).of["block"]
    assert not sent.work[0].dropped
    assert returned().reduce(block(0, 0, 1, 2), finite=False, shards=[3]).of["retry"].abstains


def compared_with_other_data(driver):
    theirs = block(0, 0, 1, 2, values=[2])
    proof = {"shard": 2, "results": results(1, 1, data=1, data_varies=True)}
    return driver.reduce(theirs, shards=[3], proof=proof)


def disputed(driver):
    hellos = {0: pb.PeerHello(state_addresses=["b"], missed_steps=9), 1: pb.PeerHello(state_addresses=["a"])}
    driver.stop()
    driver.adopt(8, "ba")
    driver.mesh_ready(8, hellos, "")
    driver.step(block(0, 0, 1, 2, 3, values=[2]), weight=0, **own(values=[1, 1]))
    return driver.reduce(block(0, 0, 1, 2, values=[2]), **own(3, values=[1] * 8))


@pytest.mark.policy("proof_other_data", "proof_disputed")
@pytest.mark.parametrize(
    ("play", "code"), [(compared_with_other_data, Code.PROOF_OTHER_DATA), (disputed, Code.PROOF_DISPUTED)]
)
def test_a_known_difference_keeps_a_group_out_unless_it_is_accepted(play, code):
    did = play(returned())
    fatal = did.of["fatal"]
    assert (
        "vote" not in did and fatal.status == exit_status.NOT_REPRODUCIBLE and f'add "{code}"' in fatal.reason
    )
    driver = returned(accepted=frozenset({code}))
    assert play(driver) == ["vote"]
    did = driver.yes(0)
    assert did.of["commit"].contributed and did.of["log warning"]["code"] == code


def test_the_others_do_not_count_a_group_whose_difference_is_not_accepted():
    driver = Driver("ab", batch=POLICY, accepted=frozenset({Code.PROOF_OTHER_DATA}))
    driver.step(block(1, 2, 3, need=RESUMED), shards=[0, 1])
    theirs = block(1, 3, need=RETURNED)
    theirs["work"][0]["proof"]["results"] = results(1, 1, data=1, data_varies=True)
    assert driver.reduce(theirs, **own(0, 1, 2, values=[2])).of["retry"].top_up == [3]


def test_one_difference_that_does_not_recur_is_only_a_suspicion():
    driver = returned()
    driver.step(block(0, 0, 1, 2, 3, values=[2]), weight=0, **own(values=[1, 1]))
    did = driver.step(block(0, 0, 1, 2, values=[1]), **own(3, values=[1] * 8))
    assert did.of["commit"].contributed and did.of["log warning"]["guess"]


def test_the_others_compute_the_shards_of_an_unproven_group_and_give_it_no_top_up():
    driver = Driver("ab", batch=POLICY)
    driver.step(block(1, 2, 3, need=RESUMED), shards=[0, 1])
    assert driver.reduce(block(1, 3, need=RETURNED), shards=[0, 1, 2]).of["retry"].top_up == [3]
    assert driver.reduce(block(1, need=RETURNED), shards=[0, 1]).of["retry"].top_up == [2, 3]


def test_after_a_difference_a_second_witness_computes_the_shard():
    driver = Driver("bac", batch=POLICY)
    driver.step(block(0, 0, 1, 2, need=RESUMED), block(2, need=RESUMED), shards=[3])
    commit = driver.step(block(0, 0, 1, 2, values=[1]), block(2, values=[2, 2], need=RETURNED), shards=[3])
    assert commit.of["commit"].proof.repeats == 1
