"""How long a group may be busy, stall, or delay leaving (rules M9, M10)."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from step_driver import CHAIN, FENCE, LATER, TIMEOUTS, Driver

from lighthouse.common.messages import Progress
from torchft_plus.core.manager.protocol.group_liveness import Stopwatch
from torchft_plus.pb import peer_pb2 as pb

Event = Callable[[Driver], object]


def test_each_change_of_phase_is_progress_to_the_lighthouse() -> None:
    a = Driver()
    a.heartbeat(Progress(3, "compute", 10), 0)
    events = [
        (a.wait, "reduce"),
        (lambda: a.wait(over=True), "compute"),
        (a.busy, "busy"),
        (lambda: a.busy(""), "compute"),
        (a.busy, "busy"),
        (lambda: (a.block(1), a.tick(3_000)), "away"),
        (a.boundary, "compute"),
        (lambda: a.leave_wanted(idle=True), "finished"),
    ]
    for counter, (event, phase) in enumerate(events, 11):
        event()
        assert a.core.position().progress == Progress(3, phase, counter)
    a.leave_wanted(idle=False)
    assert a.core.position().progress.phase == "finished"


def test_a_group_is_back_when_its_last_busy_rank_is_ready() -> None:
    a = Driver(ranks=2)
    assert a.busy(rank=0).of == {"log busy": {"step": 3, "activity": "saving"}} and a.busy(rank=1) == []
    assert a.hear(1, waiting=a.at) == [] and a.tick(3_000) == ["log away", *FENCE]
    assert a.heard(0) == []
    assert a.adopt(8) == ["log quorum", *FENCE]
    assert a.wait(0) == []
    assert a.busy("", rank=1).of == {"log busy": {"step": 3, "activity": ""}}
    assert a.wait(0, over=True) == []
    assert a.busy("", rank=1, ready=True) == ["QuorumRequest"]
    assert a.busy("", rank=1, ready=True) == []


def test_a_group_is_back_when_its_busy_rank_begins_to_wait_for_the_state() -> None:
    a = Driver()
    a.busy()
    assert a.hear(1, waiting=a.at) == [] and a.tick(3_000) == ["log away", *FENCE]
    a.busy("")
    assert a.core.position().progress.phase == "away"
    a.core.rank_recovery(0, pb.RankRecovery(activity=pb.RankRecovery.WAITING))
    assert a.core.position().progress.phase != "away"


def test_a_joiner_waits_for_a_busy_group_for_half_of_its_deadline() -> None:
    a = Driver("aB")
    a.busy()
    a.block(1, weight=0)
    assert a.heartbeat(Progress(), 5_999) == [] and "log away" in a.heartbeat(Progress(), 6_000)


def test_a_tree_is_queried_for_posts_only_once_and_only_when_connected() -> None:
    a = Driver("", tree=CHAIN)
    a.adopt(7)
    assert a.busy() == ["log busy"]
    a.connect()
    assert a.heard(0).of["progress"].watched and a.heard(0) == []
    assert Driver(tree=CHAIN).post() == ["block"]


def test_peers_are_notified_when_a_script_starts_waiting_but_not_when_it_stops() -> None:
    a = Driver()
    assert (a.wait(), a.wait(over=True)) == (["waiting"], [])


@pytest.mark.parametrize(
    ("event", "phase", "limits_alone", "limits_watched"),
    [
        # It may hold the only state.
        (Driver.stop, "compute", 2, None),
        (lambda a: a.stop(now=False), "compute", 2, None),
        (Driver.post, "reduce", 2, None),
        (lambda a: a.ranks_silent(frozenset({1})), "reduce", 2, None),
        # The run does not need it.
        (lambda a: a.revoke(8, True, "it is not in the latest quorum"), "compute", 1, None),
        (lambda a: a.retired("it wished to", left=True), "compute", 1, 1),
        (lambda a: (a.post(), a.block(1)), "reduce", 1, 1),
        # It does not hang.
        (lambda a: (a.post(), a.stop()), "reduce", None, None),
        (lambda a: (a.post(0), a.post(1)), "reduce", None, None),
        (lambda a: a.leave_wanted(idle=True), "compute", None, None),
    ],
)
@pytest.mark.parametrize(("busy_ms", "limit_ms"), [(1, TIMEOUTS.timeout_ms), (15_000, 15_000)])
def test_a_group_that_hangs_ends_once_at_its_limit(
    event, phase, limits_alone, limits_watched, busy_ms, limit_ms
):
    for has_watchdog, limits in ((False, limits_alone), (True, limits_watched)):
        a = Driver(ranks=2, busy_timeout_ms=busy_ms, has_watchdog=has_watchdog)
        event(a)
        times_ms = range(0, (limits or 3) * limit_ms + 5_000, 1_000)
        exits_ms = [now for now in times_ms if "Exit" in a.heartbeat(Progress(3, phase), now)]
        assert exits_ms == ([limits * limit_ms] if limits else [])
        assert a.tells("stalled") == bool(limits)


def test_a_save_that_hangs_is_named() -> None:
    a = Driver("", busy_timeout_ms=1)
    a.busy()
    for now_ms in range(0, 25_000, 1_000):
        a.heartbeat(Progress(), now_ms)
    assert "has been saving for" in a.core.ended


def leaves_at_ms(a: Driver) -> int | None:
    while (now_ms := a.core.deadline_ms()) < 5_000:
        if a.tick(now_ms)[-2:] == ["log left", "left"]:
            assert a.core.deadline_ms() is None and a.tick(10**6) == []
            return now_ms
    return None


@pytest.mark.parametrize(
    ("members", "event", "at_ms"),
    [
        ("ab", lambda a: None, None),
        ("ab", Driver.post, 400),
        ("ab", Driver.wait, 400),
        ("ab", Driver.stop, 400),
        ("ab", lambda a: a.adopt(8), 400),
        ("", lambda a: None, 400),
        ("bA", lambda a: None, 400),
        ("aB", Driver.post, None),
        ("aB", Driver.stop, TIMEOUTS.shutdown_ms),
        ("aB", lambda a: a.adopt(8, "cA", LATER), 400),
        ("ab", lambda a: a.adopt(8, "a"), 400),
    ],
)
def test_a_waiting_leaver_exits_after_a_delay_that_is_longer_for_a_donor(
    members: str, event: Event, at_ms: int | None
) -> None:
    a = Driver(members, min_replica_size=2)
    assert a.leave_wanted(idle=False) == ([] if members else ["QuorumRequest"])
    event(a)
    assert leaves_at_ms(a) == at_ms


def test_neither_a_pause_nor_a_second_signal_shortens_a_leavers_delay() -> None:
    a = Driver("")
    a.leave_wanted(idle=False)
    assert a.tick(0) == a.tick(2_000) == []
    a.leave_wanted(idle=False)
    assert a.core.deadline_ms() == 2_100 and leaves_at_ms(a) == 2_200


def test_a_group_that_has_finished_waits_for_the_lighthouse() -> None:
    a = Driver()
    assert a.leave_wanted(idle=True) == FENCE and a.core.deadline_ms() is None
    assert a.core.decision_log()[-1] == "fenced at 7: leaving"


@pytest.mark.parametrize(("members", "leaves"), [("ab", True), ("a", True), ("aB", False)])
def test_a_leaver_ends_a_new_quorum_unless_joiners_need_it(members: str, leaves: bool) -> None:
    a = Driver()
    a.leave_wanted(idle=False)
    a.adopt(8, members)
    assert a.step().of["commit"].leaving == leaves


@pytest.mark.parametrize(("members", "leaves"), [("ab", True), ("a", True), ("aB", False)])
def test_a_leaver_exits_within_a_window_unless_it_is_a_donor(members: str, leaves: bool) -> None:
    a = Driver(members, windowed=True)
    assert not a.poll(to_leave=True, ready=True).of["poll"].due
    a.leave_wanted(idle=False)
    did = a.poll(to_leave=True)
    assert did.of["poll"].due == ("left" in did) == leaves
    assert a.poll(to_leave=True) == ["poll"]


def test_a_poll_is_answered_once_when_all_ranks_are_at_the_same_count() -> None:
    a = Driver(ranks=2, windowed=True)
    assert a.poll(0, count=1) == a.poll(1, count=2) == []
    assert a.poll(0, count=2) == ["poll"] and a.poll(0, count=2) == []


def test_a_stopwatch_accumulates_while_its_condition_holds_at_the_same_place() -> None:
    watch = Stopwatch()
    looks = [("x", True), ("x", True), ("x", False), ("x", True), ("x", True), ("y", True)]
    assert [watch.sample(*look, 10 * at, 99) for at, look in enumerate(looks)] == [0, 10, 0, 10, 20, 0]
