"""The states of a peer (rules L6, L7): each transition, to the millisecond."""

from __future__ import annotations

import pytest
from core_driver import START, Driver, process, trio

from lighthouse.common.messages import (
    AWAY,
    BUSY,
    Hello,
    Position,
)
from lighthouse.common.timeouts import Timeouts
from lighthouse.core.interface import (
    Connected,
    Disconnected,
    ExitSeen,
    Ponged,
)

SHORT = Timeouts(6_000, 10_000, 5_000)


def lost_after(driver: Driver, name: str, ms: int, beats: str = "") -> None:
    driver.until(lambda: driver.logged(f"{process(name)} was evicted"), ms, beats)


def test_silence_closes_the_stream_and_the_eviction_is_logged_once() -> None:
    driver = trio()
    lost_after(driver, "c", 5_001, "a b")
    assert driver.closed == [(process("c"), 1)] and driver.state("c") == "lost"
    assert driver.round == "c was evicted: silent for more than 5000 ms"
    driver.exit_seen("c")
    assert driver.logged("c/1 was evicted") == 1


def test_the_reconnect_grace_starts_when_the_stream_breaks() -> None:
    driver = trio()
    driver.wait(1_000)
    driver.disconnect("c")
    lost_after(driver, "c", 100)
    assert driver.round == "c was evicted: its process ended or has been unreachable for 100 ms"


def test_a_member_of_the_stored_quorum_has_three_seconds_to_reconnect() -> None:
    lost_after(Driver(trio().record), "c", 3_000)


@pytest.mark.parametrize(("limit_ms", "long_ms"), [(5_000, 3_000), (120, 60)])
def test_a_stream_that_breaks_after_all_members_were_long_silent_causes_no_eviction(
    limit_ms: int, long_ms: int
) -> None:
    driver = trio(timeouts=Timeouts(heartbeat_override_ms=limit_ms))
    driver.wait(long_ms - 1)
    driver.disconnect("a")
    driver.wait(1)
    driver.disconnect("b")
    driver.wait(200)
    assert (driver.state("a"), driver.state("b")) == ("lost", "member")
    assert "b (all members are silent)" in driver.waiting


def test_total_silence_protects_only_members_and_only_until_they_are_certainly_gone() -> None:
    driver = trio(timeouts=SHORT)
    driver.connect("d")
    driver.connect("e")
    driver.wait(4_000)
    driver.disconnect("e")
    lost_after(driver, "e", 100)
    lost_after(driver, "d", 901)
    assert driver.logged("check the Lighthouse's network") == 3 and driver.state("d") == "unknown"
    driver.form("f")
    lost_after(driver, "a", 10_103 - 5_001, "f")


@pytest.mark.parametrize("end", [Driver.exit_seen, Driver.disconnect])
def test_total_silence_does_not_protect_a_quorum_that_has_lost_a_member(end) -> None:
    driver = trio()
    end(driver, "c")
    lost_after(driver, "a", 5_001)


def test_a_lighthouse_pause_resets_the_silence_and_ping_timers() -> None:
    driver = trio()
    driver.connect("a2")
    driver.disconnect("c")
    driver.wait(4_000)
    driver.resume()
    assert (driver.view("b").silent_ms, driver.view("c").silent_ms) == (0, 4_000)
    driver.disconnect("b")
    lost_after(driver, "b", 3_000)
    lost_after(driver, "a", 2_000, "a")


@pytest.mark.parametrize("speak", [Driver.pong, Driver.fault, Driver.ask])
def test_any_message_resets_the_silence_timer(speak) -> None:
    driver = trio()
    driver.wait(1_000)
    speak(driver, "a")
    assert driver.view("a").silent_ms == 0


def test_a_heartbeat_on_a_new_stream_clears_the_suspicion_and_the_extended_grace() -> None:
    driver = trio()
    driver.try_to_connect("c")
    driver.disconnect("c")
    driver.try_to_connect("c")
    driver.fault("a", "c")
    driver.heartbeat("c", 0)
    driver.disconnect("c")
    lost_after(driver, "c", 100)


def test_a_fault_casts_no_suspicion_if_stale_self_reported_or_involving_a_non_member() -> None:
    driver = trio()
    driver.fault("a", "b")
    driver.ask_fenced("a b c")
    driver.connect("d")
    driver.fault("d", "c")
    assert not driver.round
    driver.fault("a", "a")
    driver.fault("a", "d")
    for name in "abcd":
        driver.disconnect(name)
    assert not driver.logged("was evicted")


def test_the_overdue_timer_starts_at_the_later_of_last_progress_and_longest_wait() -> None:
    driver = trio(timeouts=Timeouts(6_000, 6_000, 6_000))
    driver.connect("d")
    driver.form("e")
    for counter in (1, 2, 2):
        driver.wait(1_000, "d e")
        driver.heartbeat("a", counter, "reduce")
    driver.heartbeat("b", 1, "reduce")
    driver.wait(1, "c")
    lost_after(driver, "e", 4_999, "c d e")
    driver.heartbeat("a", 2, "reduce")
    driver.heartbeat("b", 1, "reduce")
    lost_after(driver, "c", 1_001, "c d e")
    assert (driver.round, driver.state("c"), driver.state("d")) == ("c has stalled", "overdue", "joiner")
    driver.heartbeat("c", 8)
    assert driver.logged("making progress again") == driver.logged("e/1 was evicted") == 1


def test_a_wait_that_ended_or_whose_process_is_lost_makes_no_member_overdue() -> None:
    driver = trio(timeouts=SHORT)
    driver.heartbeat("a", 7, "reduce")
    driver.heartbeat("b", 7, "reduce")
    driver.disconnect("b")
    driver.wait(8_000, "a c")
    assert not driver.logged("stalled")


def test_a_busy_member_is_not_overdue() -> None:
    driver = trio(timeouts=SHORT)
    for _ in range(4):
        for name, phase in zip("abc", ("reduce", BUSY, AWAY), strict=True):
            driver.heartbeat(name, 1, phase)
        driver.wait(2_000)
    assert not driver.round


def test_a_session_opens_only_once_and_closes_the_previous_one() -> None:
    driver = trio()
    driver.connect("a", session=2)
    driver.connect("a", session=2)
    assert driver.closed == [(process("a"), 1), (process("a"), 2)]
    assert driver.logged("a/1 connected") == 2


def test_a_waiting_incarnation_keeps_its_place_in_the_queue_until_its_stream_ends_or_it_exits() -> None:
    driver = trio()
    for name in ("a2", "a2", "b2", "a3"):
        driver.connect(name)
    assert driver.pings == [process("a"), process("b")] and driver.retired("a3")
    driver.event(Disconnected(process("a2"), 1))
    driver.exit_seen("b2")
    assert (driver.state("a2"), driver.state("b2")) == ("pending", "unknown") and driver.retired("b2")
    driver.disconnect("a2")
    driver.pong("a2")
    assert driver.state("a2") == "unknown"


def test_an_incarnation_that_reconnects_as_its_predecessor_exits_does_not_wait_for_itself() -> None:
    driver = trio()
    driver.connect("a2")
    driver.core.note(ExitSeen(process("a")), 0)
    driver.connect("a2")
    assert driver.pings == [process("a")] and driver.state("a2") == "joiner"


def test_a_stale_pong_rejects_no_incarnation_and_a_pause_does_not_skip_the_ping() -> None:
    driver = trio()
    driver.disconnect("a")
    driver.connect("a2")
    hello = Connected(process("a"), 2, Hello(Position(0, START), "host:1", 1))
    for event in (hello, Ponged(process("a"), 2)):
        driver.core.note(event, 0)
    driver.resume()
    assert driver.pings == [process("a")] and driver.state("a2") == "pending"


def test_a_new_incarnation_does_not_wait_for_one_that_is_lost_or_has_left() -> None:
    driver = trio()
    driver.disconnect("a")
    driver.wait(100)
    driver.ask("a")  # This request was still in flight on the broken stream.
    assert not driver.view("a").asked
    driver.connect("a2")
    assert not driver.logged("waits")
    driver.connect("a3")
    driver.ask("a2", leaving=True)
    assert driver.state("a3") == "joiner"


def test_the_end_of_total_silence_sets_the_timer_without_a_decision() -> None:
    driver = trio(restart_grace_ms=1_000)
    driver.wait(3_000)
    driver.disconnect("c")
    driver.heartbeat("a", 0)
    lost_after(driver, "c", 1_000)


def test_the_start_of_a_wait_sets_the_timer_without_a_decision() -> None:
    driver = trio(timeouts=Timeouts(1_000, 1_000, 1_000))
    driver.wait(200, "a b c")
    driver.heartbeat("a", 7, "reduce")
    lost_after(driver, "b", 1_000)


def test_the_grace_after_total_silence_outlasts_the_stream_and_is_kept_for_lost_members() -> None:
    driver = trio()
    driver.disconnect("c")
    driver.wait(4_000)
    driver.heartbeat("a", 7)
    lost_after(driver, "b", 3_000, "a")
    driver.try_to_connect("c")
    driver.disconnect("c")
    driver.until(lambda: driver.state("c") == "lost", 3_000, "a")


def test_the_silence_of_a_new_quorum_counts_from_its_most_recently_heard_member() -> None:
    driver = Driver(min_replicas=2)
    driver.connect("a")
    driver.ask("a")
    driver.wait(4_000)
    driver.form("b")
    driver.disconnect("b")
    lost_after(driver, "b", 100)


@pytest.mark.parametrize("asks", [True, False])
def test_for_torchft_a_newcomers_request_shows_that_the_lighthouse_is_reachable(asks: bool) -> None:
    driver = trio(never_wait_for_lost=True)
    (driver.form if asks else driver.connect)("d")
    driver.wait(5_001, "d")
    assert (driver.logged("a/1 was evicted"), driver.logged("Lighthouse's network")) == (
        (1, 0) if asks else (0, 3)
    )
