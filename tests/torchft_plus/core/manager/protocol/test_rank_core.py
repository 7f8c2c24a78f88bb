"""The rank core in isolation: what it reports, and with which weight it posts."""

from __future__ import annotations

from typing import Any

import pytest

from lighthouse.common.messages import Head
from torchft_plus.core.manager.protocol.rank_core import Begin, Post, RankCore, RankPhase, Serve, done
from torchft_plus.pb import peer_pb2 as pb

FIRST = pb.Attempt(quorum_id=7, step=1)


def tell(core: RankCore, **body: Any) -> None:
    assert core.command(pb.Command(**body)) == [pb.Command(**body)]
    core.validate()


def in_step(joiner: bool = False, has_communicator: bool = True) -> RankCore:
    core = RankCore(patience_ms=100)
    if joiner:
        tell(core, join={"epoch": 1})
    tell(core, configure={"quorum_id": 7, "base": {"digest": "d"}})
    assert core.begin(0.5, has_communicator) == [Begin(0.0 if joiner else 0.5, has_communicator)]
    return core


def post(core: RankCore, **fields: Any) -> pb.RankPosted:
    (frame,) = core.posted(pb.RankPosted(**{"finite": True, **fields}))
    return frame.posted


def waiting(operations: int, over: bool = False) -> pb.RankFrame:
    return pb.RankFrame(waiting=pb.RankWaiting(attempt=FIRST, operations=operations, over=over))


def test_a_new_core_has_no_quorum_and_is_between_steps() -> None:
    core = RankCore(100)
    assert (core.quorum, core.quorum_id, core.join_epoch, core.digest_slices, core.abstention) == (
        None,
        0,
        0,
        0,
        None,
    )
    assert core.phase is RankPhase.BETWEEN_STEPS and not (core.leaving or core.ended or core.catching_up)
    assert core.start_over(has_posted=True) == []


def test_each_attempt_is_posted_once_until_the_commit() -> None:
    core = in_step()
    assert core.head == Head(0, 0, "d") and core.finish() == [] and core.phase is RankPhase.VOTING
    assert core.communicator_ready() == [Post()]
    assert post(core, reposts=2) == pb.RankPosted(attempt=FIRST, finite=True, weight=0.5, reposts=2)
    for command, quorum_id, round_ in [
        ({"retry": {"attempt": {"round": 1}}}, 7, 1),
        ({"configure": {"quorum_id": 8}}, 8, 0),
    ]:
        assert core.communicator_ready() == []
        tell(core, **command)
        assert core.communicator_ready() == [Post()]
        report = post(core, reposts=3, stale=True)
        assert (
            report.attempt == pb.Attempt(quorum_id=quorum_id, step=1, round=round_)
            and report.stale
            and report.reposts == 2
        )
    tell(core, commit={"head": {"step": 1, "quorum_id": 8}, "digest_slices": 3})
    assert (core.head, core.digest_slices, core.phase) == (Head(1, 8), 3, RankPhase.BETWEEN_STEPS)
    core.begin(1.0, True)
    assert core.communicator_ready() == [Post()] and post(core).attempt == pb.Attempt(quorum_id=8, step=2)
    assert core.decision_log()[-1] == "received 'commit' after step 0"


@pytest.mark.parametrize("why", ["script", "script, not finite", "gradients", "other rank"])
def test_an_abstention_makes_the_round_stale_and_the_next_one_has_zeros(why: str) -> None:
    core, own = in_step(), why != "other rank"
    if why.startswith("script"):
        core.abstain(why, finite=why == "script")
        core.abstain("later")
        assert core.abstention == why
    assert core.communicator_ready() == [Post()]
    first = post(core, finite=not own)
    assert (first.stale, first.abstains) == (own, own)
    tell(core, retry={"attempt": {"round": 1}, "abstains": True})
    assert core.communicator_ready() == [Begin(0.0, at_once=False), Post()]
    second = post(core)
    assert (second.stale, second.abstains, second.weight) == (False, True, 0)
    assert second.finite is (why in ("script", "other rank"))


def test_a_joiners_nonfinite_gradients_are_not_reported() -> None:
    core = in_step(joiner=True)
    assert not post(core, finite=False).abstains
    core.abstain("NaN", finite=False)
    assert post(core).finite


def test_a_joiner_reports_changes_at_each_boundary() -> None:
    def report(ended: bool = False, fetched: bool = False) -> list[tuple[int, int, int]]:
        frames = core.at_boundary(ended, pb.RankBoundary(fetched=fetched))
        return [(one.boundary.epoch, one.boundary.step, one.boundary.visit) for one in frames]

    core = in_step()
    for epoch in (1, 2):
        tell(core, join={"head": {"step": 5}, "epoch": epoch})
        assert (report(), report()) == ([(epoch, 5, 1)], [])
    tell(core, donors={})
    tell(core, boundary={})
    assert (
        core.catching_up and not core.ended and report() == report(True) == report(True, True) == [(2, 5, 2)]
    )
    tell(core, boundary={"replay": True})
    assert not core.catching_up


@pytest.mark.parametrize("end", ["left", "fatal"])
def test_a_leaver_stays_if_it_is_given_a_quorum(end: str) -> None:
    core = in_step()
    tell(core, commit={"head": {"step": 1}, "leaving": True})
    assert core.leaving
    tell(core, configure={"quorum_id": 8})
    assert not core.leaving and core.head.step == 1
    tell(core, **{end: {}})
    assert core.ended


@pytest.mark.parametrize(
    "end", [RankCore.finish, lambda core: core.start_over(False), lambda core: core.waits(None, False, 999)]
)
def test_a_long_wait_is_reported_once_and_so_is_its_end(end: Any) -> None:
    core = in_step()
    assert core.waits(0, False, 10) == core.waits(0, False, 109) == [] and core.deadline_ms() == 110
    assert core.waits(0, False, 110) == [waiting(0)] and core.deadline_ms() == 210
    assert core.waits(0, False, 210) == [] and core.waits(1, False, 310) == [waiting(1)]
    assert end(core) == [waiting(1, over=True)] and core.deadline_ms() is None and end(core) == []


@pytest.mark.parametrize("joiner", [False, True])
def test_only_a_holder_serves_within_a_step(joiner: bool) -> None:
    core = in_step(joiner)
    assert core.waits(None, True, 0) == [] and core.waits(None, True, 100) == ([] if joiner else [Serve()])


def test_a_step_that_is_dropped_after_a_post_ends_the_quorum() -> None:
    core = in_step(has_communicator=False)
    assert core.start_over(has_posted=True) == []
    core.reposted()
    assert core.start_over(has_posted=True) == [done(FIRST, "the training loop restarted the step")]


def test_a_broken_communicator_is_reported_unless_an_operation_reports_it() -> None:
    core, other = in_step(), in_step()
    assert core.communicator_broke("cut", 0) == [
        pb.RankFrame(done={"attempt": FIRST, "failure": "cut", "peer_rank": 0})
    ]
    post(other)
    assert core.communicator_broke("cut", 0) == other.communicator_broke("cut", 0) == []
    assert (
        done(FIRST, None).done == pb.RankDone(attempt=FIRST, peer_rank=-1)
        and done(FIRST, "").done.failure == "failed"
    )


def test_a_rank_that_was_busy_reports_ready_once() -> None:
    core = in_step()
    assert core.busy("saving") == [pb.RankFrame(busy={"activity": "saving"})]
    assert (core.finish(), core.finish()) == ([pb.RankFrame(busy={"ready": True})], [])


def test_shards_come_with_the_first_quorum_with_commits_and_with_top_ups() -> None:
    core = RankCore(100)
    core.use_constant_batch(pb.BatchPolicy(shards=4))
    tell(core, configure={"quorum_id": 7, "shards": [1]})
    tell(core, configure={"quorum_id": 8, "shards": [2]})
    assert core.begin(1.0, True) == [Begin(1.0, True)]
    core.audited(pb.Fingerprint(digest=5))
    core.finish()
    tell(core, retry={})
    assert post(core).shards == [1] and core.phase is RankPhase.VOTING
    tell(core, retry={"attempt": {"round": 1}, "top_up": [3]})
    core.abstain("hooks have posted already, so zeros must wait for the next round")
    assert core.phase is RankPhase.COMPUTING and core.communicator_ready() == [Post()]
    assert (post(core).shards, post(core).fingerprint.digest) == ([1, 3], 5)
    tell(core, commit={})
    assert core.begin(1.0, True) == [Begin(0.0, True)], "it is a spare"
    tell(core, retry={"top_up": [0]})
    assert core.weigh(1.0, True) == [Begin(1.0, True)]


def test_the_shell_restores_a_head_and_ends_the_core_by_events() -> None:
    core = RankCore(100)
    core.restore(Head(5, 2))
    assert core.head == Head(5, 2) and not core.ended
    core.end()
    assert core.ended
