"""Evictions at a group's learned limit (rules L6, M20)."""

from __future__ import annotations

import pytest
from core_driver import START, Driver

from lighthouse.common import wire
from lighthouse.common.messages import FINISHED, Heartbeat, Position, Progress

STUCK = Progress(4, "compute", 9, limit_ms=10_000, ranks=(1,))


def _stall(driver: Driver, seconds: int, **progress: Progress) -> None:
    for _ in range(seconds):
        for name, one in progress.items():
            driver.up(name, Heartbeat(one))
        driver.wait(1_000)


def _with_b_evicted() -> Driver:
    driver = Driver(expected_replicas=2)
    driver.form("a b")
    waiting = Progress(4, "reduce", 9, limit_ms=30_000)
    _stall(driver, 9, a=waiting, b=STUCK)
    assert driver.state("b") == "member"
    _stall(driver, 1, a=waiting, b=STUCK)
    return driver


def test_a_stuck_group_is_evicted_at_its_learned_limit_until_it_makes_progress() -> None:
    driver = _with_b_evicted()
    (lost,) = [line.fields for line in driver.log if line.kind == "lost"]
    assert (lost["replica_id"], lost["stalled"], lost["ranks"]) == ("b", True, [1])
    assert driver.state("b") == "overdue" and "on rank 1 at step 4 for 10000 ms" in lost["reason"]
    driver.up("b", Heartbeat(Progress(4, "reduce", 10)))
    assert [line.fields["replica_id"] for line in driver.log if line.kind == "resumed"] == ["b"]


@pytest.mark.parametrize("waiter", ["b", "c"], ids=["a member without a limit", "a newcomer"])
def test_only_a_member_that_can_continue_alone_shortens_the_wait(waiter: str) -> None:
    driver = Driver(expected_replicas=2)
    driver.form("a b")
    others = {"b": Progress(4, "reduce", 9)}
    if waiter == "c":
        driver.connect("c")
        driver.ask("c")
        others = {"b": STUCK, "c": Progress(0, "start", 1, limit_ms=10_000)}
    _stall(driver, 59, a=STUCK, **others)
    assert driver.state("a") == "member"
    _stall(driver, 1, a=STUCK, **others)
    assert driver.state("a") == "overdue"


def test_an_evicted_group_leaves_gracefully_if_the_others_finish_meanwhile() -> None:
    driver = _with_b_evicted()
    driver.ask_fenced("a")
    assert driver.members == "a"
    last_id = driver.quorum.id
    driver.ask("b", Position(last_id, START, in_sync=True, progress=STUCK))
    driver.ask("a", Position(last_id, START, in_sync=True, progress=Progress(9, FINISHED, 20)), leaving=True)
    assert [one.left for name in "ab" for one in driver.retired(name)] == [True, True]


def test_the_learned_limit_and_the_stuck_ranks_round_trip() -> None:
    assert wire.decode_up(wire.encode_up(Heartbeat(STUCK))) == Heartbeat(STUCK)
