"""A waiter's own pause does not count against its limit."""

from types import SimpleNamespace

import pytest

from torchft_plus.core.communicators import stopwatch

pytestmark = pytest.mark.parametrize("pause_s", [0, 8, 45, 150, 4000])


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=0.0, monotonic=lambda: clock.now_s)
    monkeypatch.setattr(stopwatch, "time", clock)
    return clock


def test_a_wait_lasts_its_limit_beyond_a_pause(clock, pause_s):
    def wait(seconds):
        clock.now_s += seconds + (0 if clock.now_s else pause_s)

    assert not stopwatch.wait_excluding_pauses(wait, 2)
    assert 1.4 < clock.now_s - pause_s < 2.1


def test_a_standstill_counts_from_the_last_progress_and_without_a_pause(clock, pause_s):
    stall_detector = stopwatch.StallDetector(every_s=1)
    while not stall_detector.look(moved_s=min(clock.now_s, 200), limit_s=120):
        clock.now_s += 1 + pause_s * (clock.now_s == 250)
    assert clock.now_s == 200 + 120 + pause_s
