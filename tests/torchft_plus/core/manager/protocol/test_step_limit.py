"""The learned limit (rule M20)."""

from __future__ import annotations

import pytest

from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.protocol.step_limit import StepLimit

DEFAULTS = Timeouts()


class Run:
    def __init__(self) -> None:
        self.limit, self.step, self.now_ms = StepLimit(), 0, 0
        self.limit.sample(0, 0)

    def steps(self, *durations_ms: int, timeouts: Timeouts = DEFAULTS) -> int:
        for duration_ms in durations_ms:
            self.step, self.now_ms = self.step + 1, self.now_ms + duration_ms
            self.limit.sample(self.step, self.now_ms)
        return self.limit.limit_ms(timeouts)


@pytest.mark.parametrize(("step_ms", "limit_ms"), [(350, 10_000), (4_000, 20_000), (30_000, 60_000)])
def test_the_limit_is_five_steps_between_the_floor_and_the_timeout(step_ms: int, limit_ms: int) -> None:
    run = Run()
    assert run.steps(step_ms, step_ms) == 60_000
    assert run.steps(step_ms) == limit_ms


def test_a_short_timeout_is_the_limit_and_rare_heartbeats_raise_the_floor() -> None:
    assert Run().steps(10, 10, 10, timeouts=Timeouts(3_000)) == 3_000
    assert Run().steps(10, 10, 10, timeouts=Timeouts(600_000)) == 50_000
    assert Run().steps(10, 10, 10, timeouts=Timeouts(heartbeat_override_ms=30_000)) == 30_000


def test_a_wait_for_a_hung_group_does_not_raise_the_limit() -> None:
    assert Run().steps(350, 350, 350, 60_000, 350) == 10_000


def test_the_limit_follows_recent_steps() -> None:
    run = Run()
    assert run.steps(*[8_000] * 50) == 40_000
    assert run.steps(*[3_000] * 10) == 15_000


def test_a_pause_raises_the_limit_permanently() -> None:
    run = Run()
    run.steps(350, 350, 350)
    run.limit.paused(12_000)
    assert run.steps(*[350] * 1_000) == 24_000


def test_a_pause_during_the_start_up_is_forgotten() -> None:
    run = Run()
    run.limit.paused(25_000)
    assert run.steps(25_000, 350, 350) == 50_000
    assert run.steps(*[350] * 17) == 10_000


def test_steps_that_a_joiner_skips_or_records_do_not_count() -> None:
    run = Run()
    run.limit.sample(None, 100)
    run.step = 500
    assert run.steps(350, 350, 350) == 60_000
    assert run.steps(350) == 10_000


def test_a_limit_is_learned_from_steps_that_are_much_shorter_than_a_sample():
    limit, timeouts = StepLimit(), Timeouts()
    limit.sample(0, 0)
    limit.sample(16, 1_000)
    assert limit.limit_ms(timeouts) == 10_000
