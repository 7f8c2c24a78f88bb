"""A restarted group does not train again while one that has finished still runs its script (rule L13)."""

from __future__ import annotations

import pytest
from core_driver import START, Driver, process

from lighthouse.common.deadlines import FINISHING_GROUPS_MS, SILENCES
from lighthouse.common.messages import FINISHED, Head, Position, Process, Progress
from lighthouse.core.interface import ExitSeen, FinishingGroupDisconnected, FinishingGroupHeard

LAST_STEP = 10
WAITING = "for b to exit after training"


def after_training(finishing_group_step: int = LAST_STEP) -> Driver:
    """Group a has died after the last step. Group b has left the quorum, and writes the output."""
    driver = Driver(min_replicas=1, expected_replicas=2, restart_timeout_ms=0)
    driver.form("a b")
    head = Head(LAST_STEP, driver.quorum.id)
    driver.exit_seen("a")
    driver.event(FinishingGroupHeard(process("b"), finishing_group_step))
    finished = Position(driver.quorum.id, head, in_sync=True, progress=Progress(LAST_STEP, FINISHED))
    driver.ask("b", finished, leaving=True)
    assert driver.retired("b")
    return driver


def restart(driver: Driver, name: str, head: Head = START) -> None:
    position = Position(0, head, in_sync=True)
    driver.connect(name, position=position)
    driver.ask(name, position)


def wait_while_b_reports(driver: Driver, ms: int) -> None:
    for _ in range(ms // 10_000):
        driver.event(FinishingGroupHeard(process("b"), LAST_STEP))
        driver.wait(10_000, "a2")


@pytest.mark.parametrize("incarnation", ["1", ""])
def test_a_total_loss_waits_until_the_finisher_has_exited(incarnation: str) -> None:
    driver = after_training()
    restart(driver, "a2")
    driver.wait(100_000, "a2")
    assert WAITING in driver.waiting and not driver.logged("steps are lost")
    driver.event(ExitSeen(Process("b", incarnation)))
    assert driver.members == "a2" and driver.logged("10 steps are lost")


def test_a_finisher_whose_stream_ends_has_time_to_reconnect() -> None:
    driver = after_training()
    restart(driver, "a2")
    absence_ms = driver.config.timeouts.heartbeat_timeout_ms
    driver.event(FinishingGroupDisconnected(process("b")))
    driver.wait(absence_ms - 1, "a2")
    wait_while_b_reports(driver, 10_000)
    assert WAITING in driver.waiting
    driver.event(FinishingGroupDisconnected(process("b")))
    driver.wait(absence_ms, "a2")
    assert driver.members == "a2"


def test_the_restart_of_one_finisher_does_not_end_the_wait_for_another() -> None:
    driver = after_training()
    driver.event(FinishingGroupHeard(process("c"), LAST_STEP))
    restart(driver, "c2")
    assert WAITING in driver.waiting


def test_a_silent_finisher_is_not_awaited_for_long() -> None:
    driver = after_training()
    restart(driver, "a2")
    driver.wait(SILENCES * driver.config.timeouts.timeout_ms - 1, "a2")
    assert WAITING in driver.waiting
    driver.wait(1)
    assert driver.members == "a2"


def test_the_wait_for_a_live_finisher_has_a_deadline() -> None:
    driver = after_training()
    restart(driver, "a2")
    wait_while_b_reports(driver, FINISHING_GROUPS_MS - 10_000)
    assert WAITING in driver.waiting
    wait_while_b_reports(driver, 10_000)
    assert driver.members == "a2"


def test_a_group_that_has_the_last_step_does_not_wait() -> None:
    driver = after_training()
    restart(driver, "a2", Head(LAST_STEP, driver.quorum.id))
    assert driver.members == "a2"


def test_a_job_that_is_launched_again_does_not_wait() -> None:
    driver = after_training()
    restart(driver, "b2")
    assert driver.members == "b2"


def test_a_group_that_finished_before_the_others_is_not_awaited() -> None:
    driver = after_training(LAST_STEP - 1)
    restart(driver, "a2")
    assert driver.members == "a2"
