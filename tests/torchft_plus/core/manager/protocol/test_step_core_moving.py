"""Rule M18: moving data restarts the deadlines of a step."""

from __future__ import annotations

from types import SimpleNamespace

import pytest
from step_driver import FAULT, TIMEOUTS, Driver

from torchft_plus.core.manager.control.transfer_watch import TransferWatch
from torchft_plus.core.manager.protocol.attempt import sample_interval_ms
from torchft_plus.pb import peer_pb2 as pb

REDUCING, FETCHING = pb.RankMoving(quorum_id=7), pb.RankMoving(fetching=True)


@pytest.mark.parametrize("voted", [False, True])
@pytest.mark.parametrize("own", [False, True])
def test_the_deadline_counts_from_the_last_movement(voted: bool, own: bool) -> None:
    a, limit_ms = Driver(), TIMEOUTS.vote_ms if voted else TIMEOUTS.timeout_ms
    (a.reduce if voted else a.post)()
    for a.now_ms in range(limit_ms - 1, 5 * limit_ms, limit_ms - 1):
        assert a.tick(a.now_ms) == []
        did = a.rank_moving(REDUCING, a.now_ms) if own else a.hear(1, moving={"step": 4})
        assert did == ["renew", "moving"][: 1 + own] and (not own or did.of["moving"].step == 4)
        assert a.core.deadline_ms() == a.now_ms + limit_ms
    did = a.tick(a.core.deadline_ms())
    assert did == FAULT and did.of["Fault"].reason == "timed out in step 4 waiting for b"


def test_a_trickle_ends_at_the_busy_timeout() -> None:
    a = Driver(busy_timeout_ms=20_000)
    a.now_ms = 500
    a.post()
    for now_ms in (10_000, 20_000):
        a.rank_moving(REDUCING, now_ms)
    assert a.core.deadline_ms() == 20_500
    assert "raise busy_timeout_ms" in a.tick(20_500).of["Fault"].reason


def test_movement_never_shortens_a_wait() -> None:
    a = Driver(busy_timeout_ms=1)
    a.rank_moving(REDUCING, 0)
    a.now_ms = 5_000
    a.post()
    assert a.core.deadline_ms() == 5_000 + TIMEOUTS.timeout_ms


def test_other_steps_quorums_and_repeats_are_ignored() -> None:
    a, gap_ms = Driver(), sample_interval_ms(TIMEOUTS) // 2
    assert a.hear(1, moving={"step": 3}) == a.rank_moving(pb.RankMoving(quorum_id=6), 0) == []
    assert a.hear(1, moving={"step": 4}) == ["renew"]
    assert a.rank_moving(REDUCING, gap_ms - 1) == []
    assert a.rank_moving(REDUCING, gap_ms) == ["renew", "moving"]
    a.stop()
    a.now_ms = 10_000
    assert a.rank_moving(REDUCING, a.now_ms) == a.hear(1, moving={"step": 4}) == []


def test_a_download_counts_only_while_the_joiner_waits_for_it() -> None:
    a = Driver("bA")
    assert a.rank_moving(FETCHING, 0) == []
    a.rank_recovery(0, pb.RankRecovery(activity=pb.RankRecovery.WAITING))
    assert a.rank_moving(pb.RankMoving(), 0) == []
    assert a.rank_moving(FETCHING, 0) == ["renew", "moving"]
    a.stop()
    assert a.rank_moving(FETCHING, 10_000) == []


@pytest.mark.parametrize(("given_ms", "limit_ms"), [(None, 3_000), (100, 3_000), (9_000, 9_000)])
def test_a_build_may_be_given_more_time(given_ms: int | None, limit_ms: int) -> None:
    a = Driver("", build_timeout_ms=given_ms)
    a.start()
    a.adopt(7)
    assert a.core.deadline_ms() == limit_ms
    assert f"within {limit_ms} ms" in a.tick(limit_ms).of["Fault"].reason


def test_a_rank_reports_only_what_moves_within_one_step() -> None:
    now = SimpleNamespace(step=1, moved=0, fetched=0, spec=SimpleNamespace(quorum_id=7))
    now.progress = lambda: now.moved
    watch = TransferWatch(lambda: now.step, lambda: now, lambda: now.fetched)
    assert watch.sample() is None
    now.moved = 10
    assert watch.sample() == REDUCING and watch.sample() is None
    now.step, now.moved = 2, 20
    assert watch.sample() is None
    now.fetched = 1
    assert watch.sample() == FETCHING
    now.spec.quorum_id, now.moved = 8, 0
    assert watch.sample() is None
