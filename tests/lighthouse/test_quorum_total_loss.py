"""When no reachable member holds the state (rule L5), and when a run ends or begins."""

from __future__ import annotations

import pytest
from core_driver import START, Driver, trio

from lighthouse.common.messages import (
    AWAY,
    FINISHED,
    Head,
    Position,
    Progress,
    Retired,
)
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.interface import CoreConfig


def arrive(driver: Driver, name: str, position: Position) -> None:
    driver.connect(name, position=position)
    driver.ask(name, position)


def dead_trio(**config: int) -> Driver:
    driver = trio(**config)
    for name in "abc":
        driver.exit_seen(name)
    return driver


def test_a_total_loss_is_announced_even_if_the_same_quorum_evicts_a_member() -> None:
    driver = trio()
    driver.ask_fenced("a b c")
    for name in "abc":
        driver.ask(name, Position(driver.quorum.id, START, disk_head=START))
    assert driver.members == "a b" and driver.state("c") == "excluded"
    assert "total loss" in driver.announcements("a")
    driver.ask_fenced("c")
    driver.until(lambda: driver.round == "c wants to join", 5_000, "a b c")
    assert driver.state("c") == "joiner"


@pytest.mark.parametrize(
    ("saved", "reached", "ending"),
    [
        (5, 0, "any group holds"),
        (5, 5, "any group holds"),
        (5, 6, "at least 1 steps are lost"),
        (0, 2, "at least 2 steps are lost"),
    ],
)
def test_a_first_quorum_that_is_not_a_fresh_start_is_announced(saved: int, reached: int, ending: str) -> None:
    driver = Driver(min_replicas=2)
    arrive(driver, "a", Position(0, Head(reached, 1)))
    arrive(driver, "b", Position(0, START, disk_head=Head(saved, 1)))
    assert driver.announcements("a").endswith(ending)
    assert driver.members == "b (a)" and driver.quorum.reload and driver.logged("formed with b, a (joining):")


@pytest.mark.parametrize(("saved", "lost"), [(4, 1), (5, 0), (6, 0)])
def test_the_next_run_gets_an_announcement_only_if_it_lacks_steps_of_the_last_run(
    saved: int, lost: int
) -> None:
    driver = trio()
    last_id = driver.quorum.id
    for name in "abc":
        driver.ask(name, Position(last_id, Head(5, last_id), in_sync=True), leaving=True)
    arrive(driver, "d", Position(0, Head(saved, last_id), in_sync=True))
    driver.until(lambda: driver.members == "d", 60_000, "d")
    assert driver.quorum.reload and driver.quorum.reason.endswith(f", {lost} steps are lost")
    told = [line.text for line in driver.log if line.kind == "announce" and "waiting" not in line.text]
    assert len(told) == lost


@pytest.mark.parametrize("first", [True, False])
def test_groups_without_state_must_restart_unless_a_new_incarnation_is_waiting(first: bool) -> None:
    driver = Driver(expected_replicas=1) if first else dead_trio(restart_timeout_ms=0)
    driver.connect("e", position=Position(0, START))
    driver.connect("e2")
    arrive(driver, "d", Position(0, START))
    assert not driver.retired("d")
    driver.pong("e")
    assert driver.retired("d") == [Retired("total loss: this group has no state and must restart")]
    assert driver.state("e") == "joiner" and "all groups must restart" in driver.announcements("e")


@pytest.mark.parametrize("obstacle", ["too few", "newer state", "no state"])
def test_the_restart_timeout_is_not_reset_by_other_waits(obstacle: str) -> None:
    driver = dead_trio(restart_timeout_ms=1_000)
    if obstacle != "too few":
        arrive(driver, "d", Position(0, START, in_sync=obstacle == "newer state"))
    newer = Position(0, START, disk_head=Head(3, 1))
    if obstacle == "newer state":
        driver.connect("e", position=newer)
    driver.until(lambda: "restart_timeout_ms (1000)" not in driver.waiting, 1_000)
    arrive(driver, "e", newer)
    assert driver.members.startswith("e") and driver.quorum.reload


def test_lost_members_are_waited_for_until_each_is_certainly_gone() -> None:
    driver = trio(timeouts=Timeouts(6_000, 10_000, 5_000))
    for name in "abc":
        driver.disconnect(name)
        driver.wait(1_000)
    driver.until(lambda: "a/1" not in driver.waiting, 7_103)
    driver.until(lambda: "to restart" in driver.waiting, 2_000)
    assert driver.logged("no new quorum yet")
    driver.until(lambda: "min_replicas" in driver.waiting, 60_000)


@pytest.mark.parametrize(("phase", "ends"), [(FINISHED, True), ("", False)])
def test_the_last_members_wait_for_a_busy_group_unless_the_work_is_done(phase: str, ends: bool) -> None:
    driver = trio()
    driver.connect("e")
    arrive(driver, "d", Position(0, START, progress=Progress(0, AWAY)))
    last_id = driver.quorum.id
    for name in "abc":
        driver.ask(name, Position(last_id, START, in_sync=True, progress=Progress(0, phase)), leaving=True)
    assert driver.record.ended == ends and not driver.retired("e")
    assert driver.retired("d") == [Retired("the run ended while this group was busy", left=True)] * ends


def with_joiner(min_replicas: int = 1, **config: int) -> Driver:
    """a holds the state, and b is fetching it."""
    driver = Driver(min_replicas=min_replicas, expected_replicas=2, **config)
    arrive(driver, "b", Position(0, START))
    assert not driver.form("a").reload and driver.members == "a (b)"
    return driver


def test_an_unavailable_holder_is_awaited_and_the_status_gives_the_reason() -> None:
    driver = with_joiner(2, join_timeout_ms=0, timeouts=Timeouts(1_000, 1_000, 1_000))
    driver.ask("b", Position(driver.quorum.id, START, progress=Progress(0, "start")))
    assert "a/1 (connected, but not ready)" in driver.waiting
    driver.wait(1_000)
    driver.ask_fenced("a")
    assert "a/1 (stalled)" in driver.waiting
    driver.heartbeat("a", 1, AWAY)
    assert "a/1 (busy)" in driver.waiting


def test_for_torchft_a_holder_is_waited_for_only_until_it_is_overdue() -> None:
    driver = with_joiner(
        2, join_timeout_ms=0, timeouts=Timeouts(1_000, 1_000, 1_000), never_wait_for_lost=True
    )
    driver.ask("b", Position(driver.quorum.id, START, progress=Progress(0, "start")))
    driver.until(lambda: "for the state" not in driver.waiting, 1_000)


def test_the_only_holder_is_kept_although_it_wants_to_leave_and_is_blamed() -> None:
    driver = with_joiner()
    for members in ("a (b)", "a"):
        last_id = driver.quorum.id
        driver.fault("b", "a")
        driver.ask("b", Position(last_id, START))
        driver.ask("a", Position(last_id, START, in_sync=True), leaving=True)
        assert (driver.members, driver.quorum.id, driver.quorum.reload) == (members, last_id + 1, False)


def test_the_only_holder_cannot_leave_while_fewer_than_min_replicas_are_present() -> None:
    driver = Driver(min_replicas=3)
    last_id = driver.form("a b c").id
    driver.exit_seen("c")
    driver.ask("b", Position(last_id, START))
    driver.ask("a", Position(last_id, START, in_sync=True), leaving=True)
    assert "min_replicas" in driver.waiting and not driver.retired("a")


def test_a_member_without_state_can_leave_while_fewer_than_min_replicas_are_present() -> None:
    driver = Driver(min_replicas=2, restart_timeout_ms=0)
    last_id = driver.form("a b").id
    driver.ask("a", Position(last_id, START))
    driver.ask("b", Position(last_id, START), leaving=True)
    assert driver.retired("b") and not driver.logged("the run has ended")


def test_a_restart_does_not_wait_for_the_checkpoint_of_a_leaver() -> None:
    driver = with_joiner(restart_timeout_ms=0)
    last_id = driver.quorum.id
    driver.ask("a", Position(last_id, START, disk_head=Head(3, 1)), leaving=True)
    driver.ask("b", Position(last_id, START, disk_head=START))
    assert driver.members == "b"


@pytest.mark.parametrize(("step", "text"), [(0, "with an initial state"), (1, "for d/2 to join")])
def test_a_waiting_incarnation_counts_as_newer_state_only_if_it_has_trained(step: int, text: str) -> None:
    driver = dead_trio(restart_timeout_ms=0)
    driver.connect("d", position=Position(0, START))
    driver.connect("d2", position=Position(0, Head(step), in_sync=True))
    driver.ask("d", Position(0, START))
    assert text in driver.waiting


@pytest.mark.parametrize(("name", "phase"), [("b", AWAY), ("d", "")])
def test_a_finished_holder_does_not_end_the_run_for_a_busy_member_or_a_newcomer(
    name: str, phase: str
) -> None:
    driver = with_joiner()
    last_id = driver.quorum.id
    driver.ask("b", Position(last_id, START), leaving=True)
    arrive(driver, name, Position(last_id, START, progress=Progress(0, phase)))
    driver.ask("a", Position(last_id, START, in_sync=True, progress=Progress(0, FINISHED)), leaving=True)
    assert driver.quorum.id > last_id and not driver.retired("a")


def test_the_count_of_lost_steps_ignores_non_members_and_other_chains() -> None:
    driver = trio(restart_timeout_ms=0)
    driver.connect("d", position=Position(0, Head(7, driver.quorum.id)))
    driver.connect("a", position=Position(0, Head(9, 1), in_sync=True))
    for name in "abcd":
        driver.exit_seen(name)
    assert driver.form("e").reason.endswith(", 0 steps are lost")


@pytest.mark.parametrize("limit_ms", [2_000, 4_099, 4_150, 3_600_000])
def test_certainly_gone_ms_is_the_smallest_limit_that_is_safe_under_clock_drift_and_rounding(
    limit_ms: int,
) -> None:
    """The difference of two rounded times may be a millisecond too great at the Lighthouse, and too small at the member."""
    silent_ms = CoreConfig(timeouts=Timeouts(1_000, limit_ms)).certainly_gone_ms
    assert (silent_ms - 1) * 100 // 101 > limit_ms >= (silent_ms - 2) * 100 // 101


@pytest.mark.parametrize("returns", [True, False])
def test_a_process_with_newer_state_is_awaited_while_it_reconnects(returns: bool) -> None:
    """Simulator, seed 363 of profile outage."""
    driver = Driver(min_replicas=1, expected_replicas=2, restart_timeout_ms=0)
    first = driver.form("a b")
    left_out = Position(first.id, Head(3, first.id), in_sync=True)
    driver.disconnect("b")
    driver.wait(100)
    driver.ask_fenced("a", left_out.head)
    driver.connect("b", first, left_out)
    driver.disconnect("b")
    driver.exit_seen("a")
    driver.connect("a2")
    driver.ask("a2")
    driver.wait(99)
    assert driver.members == "a" and "with a newer state" in driver.waiting
    if returns:
        driver.connect("b", first, left_out)
        driver.ask_fenced("b", left_out.head)
    driver.wait(1)
    assert driver.quorum.base == (left_out.head if returns else START)
