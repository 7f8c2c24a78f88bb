"""A constant batch becomes one that waits, because the loop turns out to be flat (rules M13, M22)."""

from __future__ import annotations

from step_driver import BASE, FENCE, Driver

from torchft_plus.core.manager.protocol.rank_core import RankCore
from torchft_plus.pb import peer_pb2 as pb

CONSTANT = pb.BatchPolicy(shards=2, top_up=True, proves=True)
PEER = {"work": [{"replica_rank": 1, "shards": [1]}]}


def test_after_a_flat_step_a_quorum_without_all_groups_takes_no_step() -> None:
    a = Driver(batch=CONSTANT)
    assert not a.core.peer_hello().waits
    assert "commit" in a.step(PEER, shards=[0], waits=True) and a.core.peer_hello().waits
    a.stop()
    a.adopt(8, "a")
    assert a.connect() == [] and a.core.deadline_ms() is None and a.core.in_force()


def test_a_quorum_that_is_revoked_before_it_turns_out_too_small_ends_at_once() -> None:
    a = Driver(batch=CONSTANT)
    a.step(PEER, shards=[0], waits=True)
    a.stop()
    a.adopt(8, "a")
    a.stop(now=False)
    assert a.connect() == FENCE


def test_a_first_quorum_without_all_groups_ends_instead_of_topping_up() -> None:
    assert Driver("a", batch=CONSTANT).reduce(shards=[0], waits=True) == FENCE


def test_a_returning_group_learns_it_from_the_hellos_and_needs_no_proof() -> None:
    a = Driver("", batch=CONSTANT, has_state=False)
    a.adopt(7, "bA", BASE)
    hellos = {0: pb.PeerHello(state_addresses=["b"], waits=True), 1: pb.PeerHello(state_addresses=["a"])}
    assert a.mesh_ready(7, hellos, "").of["configure"].waits
    assert a.boundary(fetched=True).of["log in_sync"] == {"step": 3}


def test_a_group_that_returns_between_two_steps_of_a_batch_halts_the_run() -> None:
    a = Driver(batch=CONSTANT)
    a.step(PEER, shards=[0], waits=True)
    assert (
        a.reduce(PEER | {"arriving": True}, shards=[0], loop_phase=1).of["log gave_up"]["code"]
        == "short_steps"
    )


def test_a_rank_can_undo_it_until_its_leader_knows() -> None:
    core = RankCore(100)
    core.use_constant_batch(CONSTANT, pinned=1)
    core.command(pb.Command(configure={"quorum_id": 7, "shards": [0, 1]}))
    core.keep_own(True)
    assert core.batch.wait and core.microbatches == (1,) and core.declared_batch == CONSTANT
    core.keep_own(False)
    assert core.batch == CONSTANT and core.microbatches == (0, 1)
    core.keep_own(True)
    core.begin(1.0, has_communicator=True)
    assert core.posted(pb.RankPosted(finite=True))[0].posted.waits
    core.keep_own(False)
    assert core.batch.wait
