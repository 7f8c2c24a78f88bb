"""A constant batch with a gradient that is not finite, in the step core and the rank core (rule M11)."""

from __future__ import annotations

from typing import Any

import pytest
from step_driver import FENCE, Driver

from lighthouse.common import exit_status
from torchft_plus.core.manager.protocol import tally
from torchft_plus.core.manager.protocol.nonfinite import Action, judge, response_of
from torchft_plus.core.manager.protocol.rank_core import RankCore
from torchft_plus.pb import peer_pb2 as pb

TOPS_UP = pb.BatchPolicy(shards=2, top_up=True)
WAITS = pb.BatchPolicy(shards=2, wait=True)
LIMITED = pb.BatchPolicy(shards=2, top_up=True, max_micro_batches=1)
SHOW, SKIP, HALT = pb.Nonfinite.SHOW, pb.Nonfinite.SKIP, pb.Nonfinite.HALT
NOW = {"is_in_sum": True}
AGAIN = {"can_start_over": True}


def work(rank: int, *microbatches: int, **nonfinite: Any) -> pb.ShardWork:
    abstains = nonfinite.get("withdrawn", False)
    return pb.ShardWork(replica_rank=rank, shards=microbatches, abstains=abstains, nonfinite=nonfinite)


def block(entry: pb.ShardWork, **fields: Any) -> dict[str, Any]:
    return {
        "work": [entry],
        "weight": float(not entry.abstains),
        "finite": not entry.nonfinite.is_in_sum,
    } | fields


WITHDRAWN = work(1, 1, earlier=[1], withdrawn=True, **AGAIN)


@pytest.mark.parametrize(
    ("policy", "members", "expected"),
    [
        (TOPS_UP, [work(0, 0), work(1, 1, **NOW, **AGAIN)], (Action.HAND_OVER, [1], False)),
        (TOPS_UP, [work(0), work(1, 0, 1, **NOW)], (Action.HAND_OVER, [1], False)),
        (TOPS_UP, [work(0, 0, 1), WITHDRAWN], None),
        (TOPS_UP, [work(0, 0, 1, **NOW, **AGAIN), WITHDRAWN, work(2)], (Action.GIVE_UP, [0], False)),
        (TOPS_UP, [WITHDRAWN], (Action.START_OVER, [1], False)),
        (TOPS_UP, [work(0, 0, 1, **NOW, **AGAIN)], (Action.START_OVER, [0], False)),
        (TOPS_UP, [work(0, 0, 1, **NOW, **AGAIN), work(9)], (Action.START_OVER, [0], False)),
        (TOPS_UP, [work(0, 0, 1, **NOW)], (Action.GIVE_UP, [0], False)),
        (TOPS_UP, [work(0, 0, 1, earlier=[0, 1], **NOW, **AGAIN)], (Action.GIVE_UP, [0], False)),
        (
            TOPS_UP,
            [work(0, 0, **NOW, **AGAIN), work(1, 1, **NOW, **AGAIN)],
            (Action.START_OVER, [0, 1], False),
        ),
        (TOPS_UP, [work(0, 0, earlier=[0]), work(1, 1, earlier=[1], **NOW)], (Action.HAND_OVER, [1], False)),
        (LIMITED, [work(0, 0), work(1, 1, **NOW, **AGAIN)], (Action.START_OVER, [1], False)),
        (WAITS, [work(0, 0), work(1, 1, **NOW, **AGAIN)], (Action.START_OVER, [1], False)),
        (WAITS, [work(0, 0), work(1, 1, **NOW)], (Action.REJOIN, [1], False)),
        (WAITS, [work(0, 0), work(1, 1, earlier=[1], **NOW)], (Action.GIVE_UP, [1], True)),
        (WAITS, [work(0, 0, **NOW), work(1, 1, **NOW)], (Action.GIVE_UP, [0, 1], False)),
    ],
)
def test_who_computes_the_batch_again(
    policy: pb.BatchPolicy, members: list[pb.ShardWork], expected: Any
) -> None:
    covered = sum(len(entry.shards) for entry in members if not entry.abstains)
    assert judge(policy, members, covered, unable={9}) == expected


def handed_over(a: Driver) -> Any:
    """Take a step in which the peer stands in for this group."""
    retry = a.reduce(block(work(1, 1)), shards=[0], finite=False).of["retry"]
    assert retry.abstains and not retry.keep_recorded
    withdrawn = {"shards": [0], "weight": 0, "abstains": True}
    assert a.reduce(block(work(1, 1)), **withdrawn) == ["retry"]
    return a.step(block(work(1, 1, 0)), **withdrawn)


@pytest.mark.policy("nonfinite_batches")
def test_another_group_computes_the_batch_and_a_group_that_keeps_failing_ends() -> None:
    a = Driver(batch=TOPS_UP, max_nonfinite_steps=2)
    did = handed_over(a)
    commit = did.of["commit"]
    assert commit.micro_batches == 2 and not (commit.skip or commit.nonfinite or commit.contributed)
    assert did.of["log nonfinite"]["outcome"] == "recomputed"
    assert "log nonfinite" not in a.step(block(work(1, 1)), shards=[0])
    assert "fatal" not in handed_over(a)
    assert handed_over(a).of["fatal"].status == exit_status.TRY_AGAIN


def test_a_lone_group_starts_over_and_never_ends_for_that() -> None:
    a = Driver("a", ranks=2, batch=TOPS_UP, max_nonfinite_steps=1)
    own = {"shards": [0, 1], "can_start_over": True}
    a.post(0, **own)
    a.post(1, finite=False, **own)
    a.done(0)
    retry = a.done(1).of["retry"]
    assert retry.starts_over and not retry.abstains
    did = a.step(**own)
    assert (
        did.of["commit"].contributed
        and did.of["log nonfinite"]["outcome"] == "recomputed"
        and "fatal" not in did
    )


def test_a_group_starts_over_if_its_stand_in_has_died() -> None:
    a = Driver(batch=TOPS_UP)
    a.reduce(block(work(1, 1)), shards=[0], finite=False, can_start_over=True)
    a.stop()
    a.adopt(8, "a")
    a.connect()
    retry = a.reduce(shards=[0], weight=0, abstains=True, can_start_over=True).of["retry"]
    assert retry.starts_over and not retry.abstains
    assert a.reduce(shards=[0]).of["retry"].top_up == [1]


def failed_in_both(a: Driver, response: int) -> Any:
    return a.reduce(block(WITHDRAWN), shards=[0, 1], finite=False, on_nonfinite=response)


@pytest.mark.policy("steps_skipped")
def test_a_batch_that_fails_again_halts_the_run() -> None:
    a = Driver(batch=TOPS_UP)
    did = failed_in_both(a, HALT)
    assert "vote" not in did and did.of["log gave_up"]["code"] == "steps_skipped"
    assert did.of["save"].status == exit_status.REFUSED and "in step 4" in did.of["save"].failure


def test_a_script_gets_the_average_of_the_whole_batch_for_as_long_as_it_goes_on() -> None:
    a = Driver(batch=TOPS_UP, max_nonfinite_steps=1)
    for _ in range(2):
        assert failed_in_both(a, SHOW) == ["vote"]
        did = a.yes(1)
        commit = did.of["commit"]
        assert commit.nonfinite and not commit.skip and commit.micro_batches == 2
        assert did.of["log nonfinite"]["outcome"] == "shown" and not {"fatal", "log skip"} & set(did)


def test_accepted_skips_take_the_whole_step_and_have_a_limit() -> None:
    a = Driver(batch=TOPS_UP, max_nonfinite_steps=2)
    failed_in_both(a, SKIP)
    did = a.yes(1)
    assert did.of["commit"].skip and not did.of["commit"].nonfinite and "fatal" not in did
    failed_in_both(a, SKIP)
    assert a.yes(1).of["fatal"].status == exit_status.NOT_FINITE


def test_a_flat_loop_joins_again_once_and_its_peers_keep_their_gradients() -> None:
    assert Driver(batch=WAITS).reduce(block(work(1, 1, **NOW)), shards=[0]) == FENCE
    a = Driver("ba", batch=WAITS, max_nonfinite_steps=1)
    peer = block(work(0, 0))
    assert not a.reduce(peer, shards=[1], finite=False).of["QuorumRequest"].position.in_sync
    did = a.adopt(8, "bA")
    assert "join" in did and "log refused" not in did
    a.connect()
    a.boundary(fetched=True)
    did = a.step(peer, shards=[1], finite=False)
    assert did.of["commit"].nonfinite and did.of["fatal"].status == exit_status.TRY_AGAIN


def test_an_elastic_batch_halts_only_if_no_group_has_a_finite_gradient() -> None:
    failed = {"finite": False, "weight": 0, "on_nonfinite": HALT}
    assert Driver().step(**failed).of["log nonfinite"]["outcome"] == "dropped"
    assert Driver().reduce(failed, **failed).of["log gave_up"]["code"] == "steps_skipped"
    assert Driver("aB").step({"weight": 0, "fetch_failed": True}, **failed).of["commit"].skip


def test_a_tally_keeps_the_strictest_response_and_each_members_failures() -> None:
    said = [block(work(rank, rank, **NOW), on_nonfinite=one) for rank, one in enumerate((SKIP, HALT, SKIP))]
    total, *others = (tally.tally_of(pb.ControlBlock(**one), rank) for rank, one in enumerate(said))
    tally.add(total, others)
    blocks = tally.blocks_of(total)
    assert response_of(blocks) == HALT
    assert [entry.nonfinite.is_in_sum for one in blocks for entry in one.work] == [True] * 3


@pytest.mark.parametrize(("by_script", "response"), [(False, SHOW), (True, HALT)])
def test_a_rank_leaves_the_abstention_to_its_leader_and_can_start_over(
    by_script: bool, response: int
) -> None:
    core = RankCore(100)
    core.use_constant_batch(TOPS_UP)
    core.on_nonfinite = SHOW
    core.command(pb.Command(configure={"quorum_id": 7, "shards": [1]}))
    core.begin(1.0, has_communicator=True)
    core.allow_start_over()
    if by_script:
        core.abstain("NaN", finite=False)
    assert core.has_failed == by_script
    report = core.posted(pb.RankPosted(finite=by_script))[0].posted
    assert not (report.finite or report.abstains or report.stale)
    assert report.can_start_over and report.on_nonfinite == response
    core.command(pb.Command(retry={"attempt": {"round": 1}, "abstains": True}))
    core.command(pb.Command(retry={"attempt": {"round": 2}, "starts_over": True}))
    assert core.starts_over and core.computed == (1,) and not core.has_failed
    assert core.posted(pb.RankPosted(finite=True))[0].posted.finite
