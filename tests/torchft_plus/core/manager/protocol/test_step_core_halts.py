"""A difference from the stock job halts the run, or keeps a group out (rule M34)."""

from __future__ import annotations

from typing import Any

import pytest
from step_driver import BASE, CHAIN, Driver, Effects

from lighthouse.common import exit_status
from torchft_plus.core.manager.protocol import tally
from torchft_plus.core.manager.protocol.rank_core import RankCore
from torchft_plus.pb import peer_pb2 as pb

HALT = {"code": "same_data", "reason": "why"}
KEEP_OUT = {"code": "state_not_restored", "reason": "lost", "keeps_out": True}
HALTED = ["log gave_up", "save", "fenced", "abort", "log left", "left"]
WAITS = pb.BatchPolicy(shards=2, wait=True)


def assert_halted(a: Driver, did: Effects, halt: dict[str, Any] = HALT) -> None:
    assert did[-len(HALTED) :] == HALTED and a.core.head == BASE and a.core.voted is None
    assert did.of["save"] == pb.SaveCommand(failure=halt["reason"], status=exit_status.REFUSED)
    assert did.of["fenced"].halt == pb.Halt(**halt) and did.of["log gave_up"]["code"] == halt["code"]
    assert not did.of["left"].relieved and a.adopt(8) == []


def returned(**group: Any) -> Driver:
    a = Driver("bA", **group)
    for rank in a.ranks:
        a.boundary(rank, fetched=True)
    return a


@pytest.mark.parametrize("windowed", [False, True])
@pytest.mark.parametrize("own", [False, True])
def test_no_member_votes_for_a_step_with_a_halt(own: bool, windowed: bool) -> None:
    a = Driver("abc", windowed=windowed)
    assert_halted(a, a.reduce(halt=HALT) if own else a.reduce({}, {"halt": HALT}))


def test_a_member_waits_for_all_blocks_so_that_all_have_the_same_head() -> None:
    a = Driver("abc")
    assert a.block(1, halt=HALT) + a.post(halt=HALT) + a.done() == ["block"]
    assert_halted(a, a.block(2))


def test_a_joiners_halt_counts_and_a_joiner_follows_one() -> None:
    a = Driver("aB")
    assert_halted(a, a.reduce({"weight": 0, "halt": HALT}))
    a = Driver("bA")
    assert_halted(a, a.reduce({"halt": HALT}, weight=0))


def test_a_tally_carries_the_halt() -> None:
    a = Driver("bac", tree=CHAIN)
    a.post()
    a.done()
    blocks = [pb.ControlBlock(step=4, finite=True, halt=halt) for halt in (None, None, HALT)]
    total, *others = (tally.tally_of(block, rank) for rank, block in enumerate(blocks))
    tally.add(total, others)
    assert_halted(a, a.hear(0, tally=total))


@pytest.mark.parametrize("tree", [False, True])
def test_a_member_that_lacks_a_part_of_the_round_follows_a_fence_and_passes_it_on_once(tree: bool) -> None:
    shape = {"tree": CHAIN} if tree else {}
    a = Driver("bac", **shape)
    assert_halted(a, a.hear(0, fenced={"halt": HALT}))
    a = Driver("bac", **shape)
    a.stop()
    assert a.hear(0, fenced={"halt": HALT}) == ["fenced"] * tree + ["log gave_up", "save", "log left", "left"]
    assert a.hear(2, fenced={"halt": HALT}) == []


def test_a_returning_group_stays_out_before_it_sends_a_block() -> None:
    did = returned().post(halt=KEEP_OUT)
    assert "block" not in did and not did.of["fenced"].HasField("halt")
    assert did.of["fatal"].status == exit_status.NOT_REPRODUCIBLE and "lost" in did.of["fatal"].reason


def test_a_canary_stays_out_for_any_difference() -> None:
    a = returned(batch=pb.BatchPolicy(shards=2, top_up=True), version=2, canary=True)
    assert a.post(halt=HALT).of["fatal"].status == exit_status.NOT_REPRODUCIBLE


def test_a_group_that_has_missed_no_more_than_the_others_halts_the_run() -> None:
    a = Driver("")
    a.adopt(7)
    a.mesh_ready(7, dict.fromkeys(range(2), a.core.peer_hello()), "")
    assert_halted(a, a.reduce(halt=KEEP_OUT), KEEP_OUT)


def test_of_the_ranks_halts_one_that_stops_the_run_counts() -> None:
    a = returned(ranks=2)
    a.post(0, halt=KEEP_OUT)
    assert a.post(1, halt=HALT).of["block"].halt == pb.Halt(**HALT)


def test_a_batch_that_waits_halts_for_a_group_that_would_stay_out() -> None:
    a = returned(batch=WAITS)
    assert_halted(a, a.reduce(halt=KEEP_OUT, shards=[1]), KEEP_OUT)


def test_a_batch_that_waits_halts_for_a_group_that_fails_its_trial() -> None:
    a = returned(batch=WAITS)
    peer = {"work": [{"replica_rank": 0, "shards": [0]}]}
    own = {"shards": [1], "digest_slices": 1}
    a.step(peer, **own)
    assert "check" in a.reduce(peer, **own)
    a.block(0, state=[{"digests": [1]}], **peer)
    did = a.post(state={"digests": [2]}, state_names=["w"], **own)
    assert did.of["fatal"].status == exit_status.NOT_REPRODUCIBLE
    assert did.of["fenced"].halt.code == "state_not_restored" and "needs a" in did.of["fenced"].halt.reason


def test_a_rank_repeats_its_halt_in_every_report() -> None:
    core = RankCore(100)
    core.command(pb.Command(configure={"quorum_id": 7}))
    core.halt(pb.Halt(**HALT))
    for _ in range(2):
        core.begin(1.0, has_communicator=True)
        assert core.posted(pb.RankPosted(finite=True))[0].posted.halt == pb.Halt(**HALT)
