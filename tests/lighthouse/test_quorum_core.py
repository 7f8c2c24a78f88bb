"""The quorum core, driven directly: first quorum, ids, bases, joiners, leavers and settings."""

from __future__ import annotations

import pytest
from core_driver import CLOCK_SECONDS, START, Driver, process, trio

from lighthouse.common.messages import Head, Member, Position, Quorum, QuorumFormed, Vote
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.ids import COUNTER_BITS, EPOCHS_PER_S
from lighthouse.core.interface import CoreConfig, Record

# --- R3: the first quorum -------------------------------------------------------------------------------------


def test_first_quorum_forms_as_soon_as_the_expected_replicas_have_requested_it() -> None:
    driver = Driver(expected_replicas=2)
    driver.connect("a")
    driver.ask("a")
    assert driver.core.q_last is None
    driver.connect("b")
    driver.ask("b")
    assert driver.members == "a b"
    assert driver.quorum.base == START
    assert [type(w) for w in driver.messages("a")] == [QuorumFormed]


def test_first_quorum_forms_with_the_present_replicas_after_the_join_timeout() -> None:
    driver = Driver(expected_replicas=3, join_timeout_ms=2_000)
    driver.connect("a")
    driver.ask("a")
    driver.wait(1_999, beats="a")
    assert driver.core.q_last is None
    assert "expected_replicas" in driver.waiting
    driver.wait(1, beats="a")
    assert driver.members == "a"


@pytest.mark.parametrize("min_replicas", [1, 2])
@pytest.mark.parametrize("announcers", ["abc", "a"], ids=["all", "only one group knows the number"])
def test_first_quorum_forms_as_soon_as_the_announced_groups_have_requested_it(
    min_replicas: int, announcers: str
) -> None:
    driver = Driver(min_replicas=min_replicas)
    for name in announcers:
        driver.hellos[name] = {"starting_groups": 3}
    for name in "ab":
        driver.connect(name)
        driver.ask(name)
    assert driver.core.q_last is None and "3 replicas (group_size), 2 ready" in driver.waiting
    driver.connect("c")
    driver.ask("c")
    assert driver.members == "a b c"


def test_announced_groups_that_never_come_are_awaited_until_the_join_timeout() -> None:
    driver = Driver(join_timeout_ms=2_000)
    driver.hellos["a"] = {"starting_groups": 2}
    driver.connect("a")
    driver.ask("a")
    driver.wait(1_999, beats="a")
    assert driver.core.q_last is None
    driver.wait(1, beats="a")
    assert driver.members == "a"


def test_expected_replicas_overrides_the_announced_groups() -> None:
    driver = Driver(expected_replicas=1)
    driver.hellos["a"] = {"starting_groups": 2}
    driver.connect("a")
    driver.ask("a")
    assert driver.members == "a"


def test_without_expected_replicas_the_first_quorum_waits_for_every_connected_replica() -> None:
    driver = Driver(min_replicas=2)
    for name in "abc":
        driver.connect(name)
    driver.ask("a")
    driver.ask("b")
    assert driver.core.q_last is None, "c is connected and may be about to acknowledge the quorum change"
    driver.ask("c")
    assert driver.members == "a b c"


def test_the_first_replica_does_not_form_a_quorum_alone_before_the_join_timeout() -> None:
    driver = Driver(min_replicas=1, join_timeout_ms=5_000)
    driver.connect("a")
    driver.ask("a")
    driver.wait(4_000, beats="a")
    assert driver.core.q_last is None


def test_the_first_members_initial_state_wins_when_initial_states_differ() -> None:
    driver = Driver(expected_replicas=3)
    for name, digest in (("c", "other"), ("a", "d0"), ("b", "d0")):
        driver.connect(name, position=Position(0, Head(0, 0, digest), in_sync=True))
        driver.ask(name, Position(0, Head(0, 0, digest), in_sync=True))
    assert driver.members == "a b (c)"
    assert driver.quorum.base == START


def test_replica_ranks_follow_the_numeric_order_of_names() -> None:
    driver = Driver(expected_replicas=3)
    for name in ("r_10x", "r_9x", "r_1x"):
        driver.connect(name)
        driver.ask(name)
    assert [m.process.replica_id for m in driver.quorum.members] == ["r_1x", "r_9x", "r_10x"]


def test_a_job_that_restarts_from_checkpoints_resumes_from_the_newest() -> None:
    driver = Driver(expected_replicas=2)
    old, new = Head(10, 7), Head(12, 7)
    driver.connect("a", position=Position(0, old, in_sync=True, disk_head=old))
    driver.connect("b", position=Position(0, new, in_sync=True, disk_head=new))
    driver.ask("a", Position(0, old, in_sync=True, disk_head=old))
    driver.ask("b", Position(0, new, in_sync=True, disk_head=new))
    assert driver.members == "b (a)"
    assert driver.quorum.base == new
    assert driver.quorum.id > 7
    assert "resuming from step 12" in driver.announcements("a")


# --- L1: ids and the store ------------------------------------------------------------------------------------


def test_the_epoch_is_claimed_at_start_and_ids_grow_across_restarts() -> None:
    first = trio()
    assert first.quorum.id == (CLOCK_SECONDS * EPOCHS_PER_S + 1) << COUNTER_BITS | 1
    second = Driver(first.record, clock_seconds=1)
    assert second.record is not None
    assert second.record.epoch == CLOCK_SECONDS * EPOCHS_PER_S + 2
    assert second.record.q_last == first.quorum


def test_ids_increase_across_rapid_restarts_that_lose_the_store() -> None:
    """Each start takes at least 100 ms. Sometimes the store is lost, and no member reports the last quorum."""
    clock_seconds, record, ids = float(CLOCK_SECONDS), None, list[int]()
    for number in range(30):
        driver = Driver(record if number % 5 else None, clock_seconds, min_replicas=1, expected_replicas=1)
        if driver.core.q_last is not None:
            driver.exit_seen(f"a{(number - 1) % 10}")
        driver.connect(f"a{number % 10}")
        driver.ask(f"a{number % 10}")
        ids.append(driver.quorum.id)
        record, clock_seconds = driver.record, clock_seconds + 0.1
    assert ids == sorted(set(ids))


def test_ids_continue_from_legacy_epochs_in_seconds_and_fit_in_63_bits() -> None:
    seconds = 1_796_000_000
    old = Quorum((seconds << 32) | 7, (Member(process("a"), "h:1", True),), Head(5, (seconds << 32) | 6))
    driver = Driver(Record(seconds, old), seconds + 1)
    driver.connect("a", old, Position(old.id, old.base, in_sync=True))
    driver.ask("a", Position(old.id, old.base, in_sync=True))
    assert old.id < driver.quorum.id < (seconds + 2) << 32
    much_later = Driver(None, seconds + 10 * 365 * 86_400, expected_replicas=1)
    much_later.connect("a")
    much_later.ask("a")
    assert much_later.quorum.id < 2**63


def test_the_exit_of_a_member_is_remembered_across_a_lighthouse_restart() -> None:
    before = trio(restart_timeout_ms=1_000)
    for name in "abc":
        before.exit_seen(name)
    driver = Driver(before.record, restart_timeout_ms=1_000)
    driver.connect("x")
    driver.ask("x")
    driver.wait(1_000, beats="x")
    assert driver.members == "x", "nobody is awaited who cannot come"
    assert "total loss" in driver.quorum.reason


def test_a_new_id_is_above_every_reported_id() -> None:
    driver = Driver(expected_replicas=1)
    far = (CLOCK_SECONDS + 50) << 32
    assert far >> COUNTER_BITS > CLOCK_SECONDS * EPOCHS_PER_S
    driver.connect("a", position=Position(far, START, in_sync=True))
    driver.ask("a", Position(far, START, in_sync=True))
    assert driver.quorum.id > far


# --- L4: the base ----------------------------------------------------------------------------------------------


def test_a_step_is_rolled_forward_if_all_survivors_voted_for_it() -> None:
    driver = trio()
    vote = Vote(1, driver.quorum.id)
    head = Head(1, driver.quorum.id)
    driver.exit_seen("c")
    driver.ask_fenced("a b", voted=vote)
    assert driver.quorum.base == head
    assert driver.members == "a b"
    assert "all remaining groups had voted" in driver.quorum.reason


def test_a_step_is_not_rolled_forward_if_a_survivor_did_not_vote() -> None:
    driver = trio()
    driver.exit_seen("c")
    driver.ask_fenced("a", voted=Vote(1, driver.quorum.id))
    driver.ask_fenced("b")
    assert driver.quorum.base == START


def test_a_member_that_voted_stays_in_sync_with_one_that_committed() -> None:
    driver = trio()
    quorum = driver.quorum
    driver.exit_seen("c")
    driver.ask_fenced("a", head=Head(1, quorum.id))
    driver.ask_fenced("b", voted=Vote(1, quorum.id))
    assert driver.quorum.base == Head(1, quorum.id)
    assert driver.members == "a b", "who voted holds the averages"


def test_a_vote_from_another_quorum_does_not_roll_a_step_forward() -> None:
    driver = trio()
    driver.exit_seen("c")
    driver.ask_fenced("a b", voted=Vote(1, driver.quorum.id - 1))
    assert driver.quorum.base == START


def test_the_same_step_from_another_quorum_is_a_different_head() -> None:
    driver = trio()
    first = driver.quorum.id
    driver.exit_seen("c")
    driver.ask_fenced("a b", voted=Vote(1, first))
    second = driver.quorum.id
    driver.connect("c2", position=Position(0, Head(1, first + 99), in_sync=True))
    driver.ask("c2", Position(0, Head(1, first + 99), in_sync=True))
    driver.ask("a", Position(second, Head(1, first), in_sync=True))
    driver.ask("b", Position(second, Head(1, first), in_sync=True))
    assert driver.members == "a b (c2)"


def test_a_request_that_has_not_fenced_the_last_quorum_is_ignored() -> None:
    driver = trio()
    quorum = driver.quorum
    driver.ask("a", Position(quorum.id - 1, START, in_sync=True))
    assert driver.messages("b") == []
    driver.exit_seen("c")
    driver.ask("b", Position(quorum.id - 1, START, in_sync=True))
    driver.ask("a", Position(quorum.id - 1, START, in_sync=True))
    assert driver.quorum == quorum


def test_a_request_from_a_broken_session_is_ignored() -> None:
    driver = trio()
    driver.exit_seen("c")
    driver.ask_fenced("a")
    driver.disconnect("a")
    driver.ask_fenced("b")
    assert driver.members == "a b c"
    driver.connect("a", driver.quorum, Position(driver.quorum.id, START, in_sync=True))
    driver.ask_fenced("a")
    assert driver.members == "a b"


def test_a_member_that_missed_the_quorum_gets_it_again() -> None:
    driver = trio()
    driver.disconnect("c")
    driver.connect("c", None)
    assert [type(w) for w in driver.messages("c")] == [QuorumFormed]
    driver.disconnect("c")
    driver.connect("c", driver.quorum)
    assert driver.messages("c") == []


def test_a_member_that_reconnects_during_a_round_is_revoked() -> None:
    driver = trio()
    driver.exit_seen("b")
    driver.messages("c")
    driver.disconnect("c")
    driver.connect("c", driver.quorum)
    assert driver.revocations("c") == [(driver.quorum.id, True)]


# --- joiners and leavers --------------------------------------------------------------------------------------


def test_a_join_revokes_at_the_step_boundary_and_becomes_urgent_after_the_first_request() -> None:
    driver = trio()
    driver.connect("d")
    driver.ask("d", Position(0, Head(0, 0, "other"), in_sync=True))
    for name in "abc":
        assert driver.revocations(name) == [(driver.quorum.id, False)]
    driver.wait(4_000, beats="a b c d")
    assert driver.messages("a") == [], "a long step is not disturbed"
    driver.ask_fenced("a", head=Head(1, driver.quorum.id))
    driver.wait(199, beats="a b c d")
    assert driver.messages("b") == []
    driver.wait(1, beats="a b c d")
    assert driver.revocations("b") == [(driver.quorum.id, True)]
    assert driver.revocations("a") == []
    first = driver.quorum.id
    driver.ask_fenced("b c", voted=Vote(1, first))
    assert driver.members == "a b c (d)"
    assert driver.quorum.base == Head(1, first)


@pytest.mark.parametrize("lighthouse_restarts", [False, True])
def test_a_restarted_group_stays_behind_the_others_so_that_it_is_not_the_writer(
    lighthouse_restarts: bool,
) -> None:
    driver = trio()
    driver.exit_seen("a")
    driver.ask_fenced("b c", head=Head(3, driver.quorum.id))
    driver.connect("a2")
    driver.ask("a2")
    driver.ask_fenced("b c", head=Head(5, driver.quorum.id))
    last = driver.quorum
    head = Head(9, last.id)
    if lighthouse_restarts:
        driver = Driver(min_replicas=1)
        for name in ("a2", "b", "c"):
            driver.connect(name, last, Position(0, head, in_sync=True))
        driver.wait(20_000, beats="a2 b c")
    driver.exit_seen("b")
    driver.ask_fenced("a2 c", head=head)
    assert driver.members == "c a2"


def test_two_joiners_join_the_same_quorum() -> None:
    driver = trio()
    for name in "de":
        driver.connect(name)
        driver.ask(name)
    driver.ask_fenced("a b c", head=Head(1, driver.quorum.id))
    assert driver.members == "a b c (d) (e)"


def test_a_crash_makes_a_boundary_revocation_immediate() -> None:
    driver = trio()
    driver.connect("d")
    driver.ask("d")
    driver.messages("a")
    driver.exit_seen("c")
    assert driver.revocations("a") == [(driver.quorum.id, True)]
    driver.ask_fenced("a b")
    assert driver.members == "a b d", "at step 0 an equal initial state is in sync"


def test_a_leaving_member_is_retired_gracefully() -> None:
    driver = trio()
    quorum = driver.quorum
    driver.ask("c", Position(quorum.id, Head(1, quorum.id), in_sync=True), leaving=True)
    assert driver.revocations("a") == [(quorum.id, False)]
    driver.ask_fenced("a b", head=Head(1, quorum.id))
    assert driver.members == "a b"
    assert [w.left for w in driver.retired("c")] == [True]
    assert driver.quorum.base == Head(1, quorum.id)


def test_a_leaver_that_did_not_vote_prevents_a_roll_forward() -> None:
    driver = trio()
    quorum = driver.quorum
    driver.ask("c", Position(quorum.id, START, None, in_sync=True), leaving=True)
    driver.ask_fenced("a b", voted=Vote(1, quorum.id))
    assert driver.quorum.base == START, "c did not vote, so nobody has committed"


def test_the_only_holder_cannot_leave_until_another_member_is_in_sync() -> None:
    driver = Driver(expected_replicas=2)
    driver.connect("a")
    driver.ask("a")
    driver.connect("b", position=Position(0, Head(0, 0, "other"), in_sync=True))
    driver.ask("b", Position(0, Head(0, 0, "other"), in_sync=True))
    assert driver.members == "a (b)"
    base = driver.quorum.base
    driver.ask("a", Position(driver.quorum.id, base, in_sync=True), leaving=True)
    driver.ask("b", Position(driver.quorum.id, base, in_sync=False))
    assert driver.members == "a (b)"
    assert driver.retired("a") == []
    driver.ask("a", Position(driver.quorum.id, base, in_sync=True), leaving=True)
    driver.ask("b", Position(driver.quorum.id, base, in_sync=True))
    assert driver.members == "b"
    assert [w.left for w in driver.retired("a")] == [True]


def test_all_members_can_leave_without_forming_an_empty_quorum() -> None:
    driver = trio()
    quorum = driver.quorum
    for name in "abc":
        driver.ask(name, Position(quorum.id, Head(9, quorum.id), in_sync=True), leaving=True)
    for name in "abc":
        assert [w.left for w in driver.retired(name)] == [True]
    assert driver.quorums == [quorum], "no quorum of nobody"


def test_after_a_graceful_end_the_next_run_does_not_wait_for_the_old_members() -> None:
    driver = trio()
    quorum = driver.quorum
    for name in "abc":
        driver.ask(name, Position(quorum.id, Head(9, quorum.id), in_sync=True), leaving=True)
    assert driver.record is not None
    assert driver.record.ended
    again = Driver(driver.record, expected_replicas=1)
    disk = Head(9, quorum.id)
    again.connect("a2", position=Position(0, disk, in_sync=True, disk_head=disk))
    again.ask("a2", Position(0, disk, in_sync=True, disk_head=disk))
    assert again.members == "a2"
    assert again.quorum.base == disk
    assert again.quorum.id > quorum.id
    assert again.announcements("a2") == "", "nothing is lost"
    assert not Driver(again.record).core.validate()


def test_a_member_can_leave_even_if_fewer_than_min_replicas_remain() -> None:
    driver = Driver(min_replicas=2, expected_replicas=2)
    driver.form("a b")
    driver.ask("a", Position(driver.quorum.id, START, in_sync=True), leaving=True)
    driver.ask_fenced("b")
    assert [w.left for w in driver.retired("a")] == [True]
    assert "min_replicas" in driver.waiting


def test_a_process_that_was_never_a_member_leaves_immediately() -> None:
    driver = trio()
    driver.connect("d")
    driver.ask("d", leaving=True)
    assert [w.left for w in driver.retired("d")] == [True]
    assert driver.messages("a") == []


# --- settings -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("bad", "sentence"),
    [
        ({"min_replicas": 0}, "min_replicas is 0"),
        ({"min_replicas": 3, "expected_replicas": 2}, "less than min_replicas"),
        ({"join_timeout_ms": -1}, "join_timeout_ms is -1"),
    ],
)
def test_invalid_settings_are_rejected_with_a_clear_error(bad: dict[str, int], sentence: str) -> None:
    with pytest.raises(ValueError, match=sentence):
        CoreConfig(**bad)  # type: ignore[arg-type]


def test_the_heartbeat_limit_may_be_set_on_its_own() -> None:
    assert Timeouts().heartbeat_timeout_ms == 5_000
    assert Timeouts(heartbeat_override_ms=700).heartbeat_timeout_ms == 700
    with pytest.raises(ValueError, match="heartbeat_timeout_ms is 61000"):
        Timeouts(heartbeat_override_ms=61_000)


def test_the_status_and_the_decision_log_explain_an_open_round() -> None:
    driver = trio()
    driver.exit_seen("c")
    driver.ask_fenced("a")
    view = driver.core.view(driver.now_ms)
    assert view.round.startswith("c is gone")
    assert view.waiting == "for b to acknowledge the quorum change"
    assert {p.process.replica_id: (p.state, p.asked) for p in view.peers} == {
        "a": ("member", True),
        "b": ("member", False),
    }
    assert any("formed" in line for line in driver.core.decision_log())


def test_a_new_incarnation_replaces_the_stored_member_instead_of_duplicating_it() -> None:
    quorum = Quorum(1, (Member(process("a"), "h:1", True),), START)
    driver = Driver(Record(1, quorum))
    driver.connect("a2")
    driver.wait(3_000)
    driver.ask("a2")
    assert driver.members == "a2"


def test_a_total_loss_waits_for_a_connected_process_with_newer_state() -> None:
    driver = Driver(expected_replicas=1, restart_timeout_ms=1_000)
    driver.form("a")
    driver.exit_seen("a")
    newer = Position(0, Head(4, driver.quorum.id), in_sync=True)
    driver.connect("b", position=newer)
    driver.connect("a2")
    driver.ask("a2")
    driver.wait(2_000, beats="a2 b")
    assert driver.members == "a"
    assert "b/1 to join" in driver.waiting
    driver.ask("b", newer)
    assert driver.members == "b (a2)"
    assert driver.quorum.base == newer.head


def test_the_status_names_the_members_that_a_round_still_waits_for() -> None:
    driver = trio()
    driver.fault("a")
    assert driver.waiting == "for a, b, c to acknowledge the quorum change"
    driver.ask_fenced("a")
    driver.ask_fenced("b")
    assert driver.waiting == "for c to acknowledge the quorum change"
