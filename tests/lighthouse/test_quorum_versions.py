"""A job has one protocol version (rule L7), and a trainer's longer timeout overrides the Lighthouse's default."""

from __future__ import annotations

import pytest
from core_driver import START, Driver, trio

from lighthouse.common.messages import STANDBY, Position, Progress
from lighthouse.common.timeouts import Timeouts
from lighthouse.common.versions import OLDEST_PROTOCOL, PROTOCOL


def old_pair() -> Driver:
    driver = Driver(expected_replicas=2)
    driver.hellos["a"] = driver.hellos["b"] = {"protocol": OLDEST_PROTOCOL}
    driver.form("a b")
    return driver


def restarted(before: Driver, with_store: bool) -> Driver:
    driver = Driver(before.record if with_store else None, clock_seconds=2_000, expected_replicas=2)
    driver.hellos = before.hellos
    return driver


def assert_refused(driver: Driver, name: str, *protocols: int) -> None:
    [retired] = driver.retired(name)
    assert retired.refused and all(f"protocol {number} " in retired.reason for number in protocols)


@pytest.mark.parametrize("name", ["c", "a2"])
def test_a_newcomer_of_another_protocol_is_refused_and_the_quorum_continues(name):
    driver = old_pair()
    driver.form(name)
    assert_refused(driver, name, OLDEST_PROTOCOL, PROTOCOL)
    assert not driver.round and not driver.pings and driver.members == "a b"


def test_a_trainer_that_is_newer_than_the_lighthouse_is_refused():
    driver = Driver()
    driver.hellos["a"] = {"protocol": PROTOCOL + 1}
    driver.connect("a")
    assert_refused(driver, "a", PROTOCOL, PROTOCOL + 1)


def test_a_standby_of_another_protocol_does_not_take_over():
    driver = old_pair()
    driver.connect("a2", position=Position(0, START, progress=Progress(phase=STANDBY)))
    driver.exit_seen("a")
    driver.ask("a2")
    assert_refused(driver, "a2", OLDEST_PROTOCOL, PROTOCOL)


@pytest.mark.parametrize("with_store", [True, False])
@pytest.mark.parametrize("name", ["c", "b2"])
def test_a_newcomer_that_reaches_a_restarted_lighthouse_first_does_not_disturb_the_quorum(name, with_store):
    before = old_pair()
    driver = restarted(before, with_store)
    driver.connect(name)
    driver.ask(name)
    for member in "ab":
        driver.connect(member, before.quorum)
    driver.wait(4_000, beats="a b")
    assert_refused(driver, name, OLDEST_PROTOCOL, PROTOCOL)
    assert driver.quorum == before.quorum and not driver.revocations("a") + driver.revocations("b")


@pytest.mark.parametrize("lighthouse_restarts", [True, False])
def test_a_new_version_takes_over_from_a_run_that_was_killed(lighthouse_restarts):
    driver = old_pair()
    if lighthouse_restarts:
        driver = restarted(driver, with_store=True)
    else:
        driver.disconnect("a")
        driver.disconnect("b")
    driver.form("a2 b2")
    driver.wait(4_000, beats="a2 b2")
    assert driver.members == "a2 b2"


def test_a_member_that_returns_after_a_new_version_has_taken_over_is_refused():
    driver = old_pair()
    old = driver.quorum
    driver.exit_seen("a")
    driver.disconnect("b")
    driver.form("a2 b2")
    driver.wait(4_000, beats="a2 b2")
    driver.hellos["z"] = {"protocol": OLDEST_PROTOCOL}
    driver.connect("z", old)
    assert_refused(driver, "z", OLDEST_PROTOCOL, PROTOCOL)
    assert not driver.round and driver.members == "a2 b2"


@pytest.mark.parametrize(
    ("lighthouse_ms", "trainer_ms", "limit_ms"),
    [(60_000, 600_000, 600_000), (60_000, 10_000, 60_000), (30_000, 600_000, 30_000), (60_000, 0, 60_000)],
)
def test_the_longer_of_the_trainers_and_the_lighthouses_timeouts_decides_overdue(
    lighthouse_ms, trainer_ms, limit_ms
):
    driver = trio(timeouts=Timeouts(lighthouse_ms))
    driver.hellos["b"] = {"timeout_ms": trainer_ms}
    driver.connect("b", driver.quorum)
    while driver.state("b") != "overdue":
        driver.heartbeat("a", 1, "reduce")
        driver.wait(500, beats="b")
        driver.heartbeat("c", 1, "reduce")
        assert driver.now_ms <= limit_ms + 1_000
    assert driver.now_ms >= limit_ms
