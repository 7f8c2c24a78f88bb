"""The quorum core, driven directly: losing members and continuing without them (rules L2, L4 to L6)."""

from __future__ import annotations

import pytest
from core_driver import START, Driver, process, trio

from lighthouse.common.messages import Head, Position

# --- L2, L4, L6: a crash ---------------------------------------------------------------------------------------


def test_a_broken_stream_evicts_the_member_after_the_grace_and_the_others_continue() -> None:
    driver = trio()
    driver.disconnect("c")
    driver.wait(99)
    assert driver.messages("a") == [], "it may come back"
    driver.wait(1)
    assert driver.revocations("a") == [(driver.quorum.id, True)]
    driver.ask_fenced("a")
    driver.ask_fenced("b")
    assert driver.members == "a b"
    assert driver.quorum.base == START
    assert "c was evicted" in driver.quorum.reason


def test_a_heartbeat_in_flight_does_not_cancel_a_fault() -> None:
    driver = trio()
    driver.fault("a", "b")
    driver.heartbeat("b", 8)
    driver.disconnect("b")
    driver.ask_fenced("a c")
    assert driver.members == "a c"


def test_a_member_named_by_a_fault_is_evicted_without_grace_when_its_stream_breaks() -> None:
    driver = trio()
    driver.fault("a", "c")
    driver.ask_fenced("a")
    assert driver.revocations("b") == [(driver.quorum.id, True)]
    driver.ask_fenced("b")
    assert driver.members == "a b c", "not yet: the stream of c is still open"
    driver.disconnect("c")
    assert driver.members == "a b"


def test_a_reported_exit_evicts_the_member_immediately() -> None:
    driver = trio()
    driver.exit_seen("c")
    driver.ask_fenced("a b")
    assert driver.members == "a b"


def test_a_reconnect_within_the_grace_causes_no_eviction() -> None:
    driver = trio()
    quorum = driver.quorum
    driver.disconnect("c")
    driver.wait(60)
    driver.connect("c", quorum)
    driver.wait(1_000, beats="a b c")
    assert driver.quorum == quorum
    assert driver.messages("a") == driver.messages("c") == []


@pytest.mark.parametrize("greeting", ["hello", "hello, ask"])
def test_an_abandoned_connection_attempt_causes_no_eviction(greeting: str) -> None:
    """After an outage, the process stops waiting for one connection and opens another."""
    driver = trio()
    driver.disconnect("b")
    driver.try_to_connect("b", driver.quorum)
    if "ask" in greeting:
        driver.ask_fenced("b")
        driver.ask_fenced("a")
    driver.disconnect("b")
    driver.wait(2_999, beats="a c")
    driver.connect("b", driver.quorum)
    if "ask" in greeting:
        driver.ask_fenced("b c")
    driver.wait(60_000, beats="a b c")
    assert driver.members == "a b c"
    assert not [line for line in driver.core.decision_log() if "b is lost" in line]


def test_a_member_that_does_not_return_after_an_abandoned_connection_is_evicted() -> None:
    driver = trio()
    driver.disconnect("b")
    driver.try_to_connect("b", driver.quorum)
    driver.disconnect("b")
    driver.wait(3_000, beats="a c")
    driver.ask_fenced("a c")
    assert driver.members == "a c"
    assert "b was evicted: silent, and not reconnected within 3000 ms" in driver.quorum.reason


def test_repeated_abandoned_connections_do_not_extend_the_grace() -> None:
    """The member can send but not receive, so each attempt could otherwise renew the grace."""
    driver = trio()
    driver.disconnect("b")
    for _ in range(3):
        driver.try_to_connect("b", driver.quorum)
        driver.ask_fenced("b")
        driver.disconnect("b")
        driver.wait(1_000, beats="a c")
    driver.ask_fenced("a c")
    assert driver.members == "a c"


def test_a_fault_naming_a_dead_process_counts_even_if_its_last_stream_arrives_later() -> None:
    driver = trio()
    driver.disconnect("b")
    driver.fault("a", "b")
    driver.try_to_connect("b", driver.quorum)
    driver.disconnect("b")
    driver.ask_fenced("a c")
    assert driver.members == "a c"


def test_an_incarnation_that_waited_for_its_predecessor_gets_only_the_normal_grace() -> None:
    driver = trio()
    driver.connect("b2")
    driver.ask("b2")
    driver.wait(5_000, beats="a c b2")
    driver.ask_fenced("a c")
    assert driver.members == "a c b2"
    driver.messages("a")
    driver.disconnect("b2")
    driver.wait(100, beats="a c")
    assert driver.revocations("a") == [(driver.quorum.id, True)]


def test_a_lighthouse_pause_restarts_the_grace_of_an_abandoned_connection() -> None:
    driver = trio()
    driver.disconnect("b")
    driver.try_to_connect("b", driver.quorum)
    driver.disconnect("b")
    driver.wait(2_900, beats="a c")
    driver.resume()
    driver.wait(2_999, beats="a c")
    driver.connect("b", driver.quorum)
    driver.wait(10_000, beats="a b c")
    assert len(driver.quorums) == 1
    assert driver.messages("a") == []


def test_a_pong_marks_a_connection_as_established() -> None:
    driver = trio()
    driver.disconnect("b")
    driver.try_to_connect("b", driver.quorum)
    driver.connect("b2")
    driver.pong("b")
    driver.disconnect("b")
    driver.wait(100, beats="a c")
    assert driver.revocations("a") == [(driver.quorum.id, True)]


def test_a_new_session_may_open_before_the_old_one_ends() -> None:
    driver = trio()
    who = process("c")
    driver.connect("c", driver.quorum)
    assert (who, 1) in driver.closed
    driver.sessions[who] = 1
    driver.disconnect("c")
    driver.sessions[who] = 2
    driver.wait(1_000, beats="a b c")
    assert driver.members == "a b c"
    assert driver.messages("a") == []


def test_an_older_session_is_refused() -> None:
    driver = trio()
    driver.connect("c", driver.quorum, session=5)
    driver.connect("c", driver.quorum, session=4)
    assert (process("c"), 4) in driver.closed
    driver.sessions[process("c")] = 4
    driver.ask_fenced("c")
    assert driver.messages("a") == [], "a word of an older session is ignored"


def test_a_frozen_process_is_evicted_at_the_heartbeat_limit_and_rejoins_when_it_resumes() -> None:
    driver = trio()
    driver.wait(5_001, beats="a b")
    assert driver.revocations("a") == [(driver.quorum.id, True)]
    assert (process("c"), 1) in driver.closed
    driver.ask_fenced("a b")
    assert driver.members == "a b"
    old = driver.quorums[0]
    driver.connect("c", old)
    assert driver.revocations("c") == [(driver.quorum.id, True)], (
        "it must give up the quorum that goes on without it"
    )
    driver.ask("c", Position(old.id, START, in_sync=True))
    assert driver.members == "a b", "its fenced_id does not cover the last quorum"
    driver.messages("a")
    driver.ask("c", Position(driver.quorum.id, START, in_sync=True))
    assert driver.revocations("a") == [(driver.quorum.id, False)]


def test_survivors_wait_neither_for_the_join_timeout_nor_for_an_idle_newcomer() -> None:
    driver = trio()
    driver.connect("d")
    driver.exit_seen("c")
    driver.ask_fenced("a b")
    assert driver.members == "a b"


def test_a_member_that_sends_no_request_is_evicted_after_the_join_timeout() -> None:
    driver = trio(join_timeout_ms=3_000)
    driver.exit_seen("c")
    driver.ask_fenced("a")
    driver.wait(2_999, beats="a b")
    assert driver.members == "a b c"
    driver.wait(1, beats="a b")
    assert driver.members == "a"
    assert (driver.quorum.id, True) in driver.revocations("b"), "who is evicted has to give up what it was in"


def test_one_member_continues_after_two_of_three_fail_together() -> None:
    driver = trio()
    driver.disconnect("a")
    driver.disconnect("c")
    driver.wait(100)
    driver.ask_fenced("b")
    assert driver.members == "b"


def test_fewer_than_min_replicas_wait_and_the_wait_is_announced() -> None:
    driver = Driver(min_replicas=2, expected_replicas=2)
    driver.form("a b")
    driver.exit_seen("b")
    driver.ask_fenced("a")
    assert driver.members == "a b"
    driver.wait(6_000, beats="a")
    assert "min_replicas" in driver.announcements("a")
    driver.connect("b2")
    driver.ask("b2", Position(0, Head(0, 0, "other"), in_sync=True))
    assert driver.members == "a (b2)"


# --- L5: total loss ---------------------------------------------------------------------------------------------


def test_a_total_loss_resumes_from_the_newest_checkpoint_and_announces_the_lost_steps() -> None:
    driver = trio()
    quorum = driver.quorum
    for name in "abc":
        driver.connect(name, quorum, Position(0, Head(40, quorum.id), in_sync=True))
        driver.exit_seen(name)
    for name, step in (("a2", 30), ("b2", 36), ("c2", 30)):
        disk = Head(step, quorum.id)
        driver.connect(name, position=Position(0, disk, in_sync=True, disk_head=disk))
        driver.ask(name, Position(0, disk, in_sync=True, disk_head=disk))
    assert driver.members == "b2 (a2) (c2)"
    assert driver.quorum.reload
    assert driver.quorum.base == Head(36, quorum.id)
    assert "4 steps are lost" in driver.announcements("a2")
    assert driver.quorum.id > quorum.id


def test_after_the_restart_timeout_the_run_continues_with_the_restarted_groups() -> None:
    driver = trio(restart_timeout_ms=10_000)
    for name in "abc":
        driver.exit_seen(name)
    driver.connect("a2")
    driver.ask("a2")
    driver.wait(9_000, beats="a2")
    assert driver.members == "a b c"
    assert "b, c to restart" in driver.waiting
    driver.wait(1_000, beats="a2")
    assert driver.members == "a2"


def test_no_total_loss_is_declared_while_an_unreachable_member_may_hold_the_state() -> None:
    driver = trio(restart_timeout_ms=1_000)
    driver.exit_seen("a")
    driver.exit_seen("b")
    driver.disconnect("c")
    driver.connect("a2")
    driver.ask("a2")
    driver.wait(100_000, beats="a2")
    assert driver.members == "a b c"
    text = driver.announcements("a2")
    assert "c/1 (unreachable, but not confirmed dead)" in text
    assert "mark-dead c " in text and "TORCHFT_PLUS_JOB_ID" in text
    driver.exit_seen("c")
    driver.wait(1_000, beats="a2")
    assert driver.members == "a2"


def test_silence_beyond_the_outage_limit_counts_as_certainly_gone() -> None:
    driver = Driver(expected_replicas=2, restart_timeout_ms=1_000)
    driver.form("a b")
    driver.exit_seen("a")
    driver.disconnect("b")
    driver.connect("a2")
    driver.ask("a2")
    driver.wait(3_600_000, beats="a2")
    assert driver.members == "a b"
    driver.wait(40_000, beats="a2")
    assert driver.members == "a2"


def test_a_joiner_does_not_count_as_a_holder_of_the_state() -> None:
    driver = Driver(expected_replicas=2, restart_timeout_ms=1_000)
    driver.connect("a")
    driver.ask("a")
    driver.connect("j", position=Position(0, Head(0, 0, "other"), in_sync=True))
    driver.ask("j", Position(0, Head(0, 0, "other"), in_sync=True))
    base = driver.quorum.base
    driver.disconnect("a")
    driver.wait(200, beats="j")
    driver.ask("j", Position(driver.quorum.id, base, in_sync=False))
    driver.wait(5_000, beats="j")
    assert driver.members == "a (j)"
    assert "a/1" in driver.waiting
    fresh = Position(0, Head(0, 0, "d1"), in_sync=True)
    driver.connect("a2", position=fresh)
    driver.ask("a2", fresh)
    assert driver.members == "a2 (j)"
    assert driver.quorum.reload


def test_no_restart_is_ordered_while_a_new_incarnation_waits_for_its_predecessor() -> None:
    driver = Driver(expected_replicas=2, restart_timeout_ms=50)
    other = Position(0, Head(0, 0, "other"), in_sync=True)
    driver.connect("a")
    driver.connect("j", position=other)
    driver.ask("a")
    driver.ask("j", other)
    base = driver.quorum.base
    driver.exit_seen("a")
    driver.connect("a2", position=other)
    driver.disconnect("a2")
    driver.connect("a3", position=other)
    driver.ask("a3", other)
    driver.ask("j", Position(driver.quorum.id, base, in_sync=False))
    driver.wait(99, beats="j a3")
    assert driver.retired("j") == []
    driver.wait(1, beats="j a3")
    assert driver.members == "a3 (j)"


def test_a_joiners_steps_on_an_abandoned_chain_are_not_counted_as_lost_again() -> None:
    driver = Driver(expected_replicas=2, restart_timeout_ms=1_000)
    driver.form("a b")
    quorum, disk = driver.quorum, Head(9, driver.quorum.id)
    driver.steps[process("a")] = 12
    driver.wait(1_000, beats="a b")
    driver.exit_seen("a")
    driver.exit_seen("b")
    driver.connect("a2", position=Position(0, disk, in_sync=True, disk_head=disk))
    driver.ask("a2", Position(0, disk, in_sync=True, disk_head=disk))
    late = Position(quorum.id, Head(12, quorum.id), in_sync=True)
    driver.wait(1_000, beats="a2")
    assert "3 steps are lost" in driver.announcements("a2")
    driver.connect("c", quorum, late)
    driver.ask("c", Position(driver.quorum.id, late.head, in_sync=True))
    driver.ask_fenced("a2", head=disk)
    assert driver.members == "a2 (c)"
    driver.ask("c", Position(driver.quorum.id, disk, in_sync=False))
    driver.steps[process("c")] = 12
    driver.wait(1_000, beats="a2 c")
    driver.exit_seen("a2")
    older = Head(7, quorum.id)
    driver.connect("a3", position=Position(0, older, in_sync=True, disk_head=older))
    driver.ask("a3", Position(0, older, in_sync=True, disk_head=older))
    driver.wait(1_000, beats="a3 c")
    assert "2 steps are lost" in driver.announcements("a3")
