"""Standbys at the Lighthouse (rule L9): the quorum core, driven directly."""

from __future__ import annotations

import pytest
from core_driver import START, Driver, process, trio

from lighthouse.common.messages import STANDBY, Head, Position, Progress

STANDING_BY = Position(0, Head(), progress=Progress(phase=STANDBY))
WITHOUT_STATE = Position(0, Head(), progress=Progress(phase="start"))


@pytest.fixture
def driver() -> Driver:
    made = trio()
    made.connect("c2", position=STANDING_BY)
    return made


def test_a_standby_does_not_affect_the_quorum_and_is_forgotten_when_its_stream_ends(driver: Driver) -> None:
    driver.wait(100_000, "a b c")
    assert (driver.state("c"), driver.state("c2"), driver.round) == ("member", "standby", "")
    assert not (driver.pings or driver.messages("c2") or driver.closed) and driver.logged(
        "c/2 connected as a standby"
    )
    driver.try_to_connect("c2", position=STANDING_BY, session=5)
    driver.try_to_connect("c2", position=STANDING_BY, session=4)
    assert driver.closed == [(process("c2"), 4)]
    driver.disconnect("c2")
    assert driver.state("c2") == "standby", "that was the older session"
    driver.sessions[process("c2")] = 5
    driver.disconnect("c2")
    assert (driver.state("c"), driver.state("c2")) == ("member", "unknown")


@pytest.mark.parametrize("reported", [True, False])
@pytest.mark.parametrize("order", ["standby first", "survivors first", "on a new stream"])
def test_a_standby_joins_the_quorum_that_drops_its_predecessor(
    driver: Driver, reported: bool, order: str
) -> None:
    if order == "standby first":
        driver.ask("c2", WITHOUT_STATE)
        assert driver.pings == [process("c")]
    driver.disconnect("c")
    driver.exit_seen("c") if reported else driver.fault("a", "c")
    driver.ask_fenced("a b")
    if order != "standby first":
        driver.wait(99)
        assert driver.waiting == "for the standby of c to take over"
        if order == "on a new stream":
            driver.try_to_connect("c2", position=WITHOUT_STATE)
            assert driver.members == "a b", "it is a newcomer like any other now"
            return
        driver.ask("c2", WITHOUT_STATE)
    assert driver.members == "a b (c2)" and len(driver.quorums) == 2 and driver.state("c2") == "member"


def test_survivors_wait_only_briefly_for_a_standby_that_sends_no_request(driver: Driver) -> None:
    driver.exit_seen("c")
    driver.ask_fenced("a b")
    driver.until(lambda: driver.members == "a b", 100)
    driver.ask("c2", WITHOUT_STATE)
    driver.ask_fenced("a b")
    assert driver.members == "a b (c2)"


def test_the_standby_of_a_live_group_is_not_awaited(driver: Driver) -> None:
    driver.exit_seen("b")
    driver.ask_fenced("a c")
    assert driver.members == "a c"


def test_a_standby_does_not_replace_a_responsive_predecessor(driver: Driver) -> None:
    driver.ask("c2", WITHOUT_STATE)
    driver.pong("c")
    assert "is in use" in driver.retired("c2")[0].reason and driver.state("c") == "member"


def test_a_standby_whose_exit_was_reported_is_not_admitted(driver: Driver) -> None:
    driver.exit_seen("c2")
    driver.exit_seen("c")
    driver.ask("c2", WITHOUT_STATE)
    driver.ask_fenced("a b")
    assert driver.members == "a b" and driver.retired("c2")


def test_only_a_standby_claims_the_name_by_its_request(driver: Driver) -> None:
    driver.try_to_connect("b2")
    driver.ask("b2")
    assert driver.logged("until its predecessor") == 1


def test_the_standby_of_a_group_that_left_gracefully_is_not_awaited() -> None:
    driver = Driver(min_replicas=3, expected_replicas=3)
    driver.form("a b c")
    driver.connect("c2", position=STANDING_BY)
    driver.ask("c", Position(driver.quorum.id, START, in_sync=True), leaving=True)
    driver.ask_fenced("a b")
    assert driver.retired("c")
    driver.connect("d")
    driver.ask("d")
    assert "c" not in driver.members and "d" in driver.members


def test_a_total_loss_does_not_wait_for_standbys() -> None:
    driver = trio(restart_timeout_ms=10)
    driver.connect("c2", position=STANDING_BY)
    driver.connect("a", driver.quorum, Position(0, Head(40, driver.quorum.id), in_sync=True))
    for name in "abc":
        driver.exit_seen(name)
    disk = Head(30, driver.quorum.id)
    loaded = Position(0, disk, in_sync=True, disk_head=disk)
    for name in ("a2", "b2"):
        driver.connect(name, position=loaded)
        driver.ask(name, loaded)
    driver.until(lambda: driver.quorum.reload, 10)
