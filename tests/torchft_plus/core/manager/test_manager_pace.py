"""A step's slack time."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from torchft_plus.core.manager.training.healing import REPLAY_SHARE, Healing
from torchft_plus.core.manager.training.step_meter import Pace


def _step(pace: Pace, start: float, compute: tuple[float, float]) -> None:
    pace.step_begins(start)
    pace.compute_begins(compute[0])
    pace.compute_ends(compute[1])


def test_spare_time_is_the_part_of_a_step_without_computation() -> None:
    pace = Pace()
    assert pace.spare_ms == 0
    _step(pace, 10.0, (10.1, 10.7))
    assert pace.spare_ms == 0, "there was no whole step"
    pace.step_begins(11.0)
    assert round(pace.spare_ms) == 400


def test_a_restarted_step_counts_once() -> None:
    pace = Pace()
    pace.step_begins(0.0)
    pace.compute_begins(0.0)
    pace.step_begins(1.0)
    assert pace.spare_ms == 1000, "it was given up, and nothing is known of what it computed"
    pace.compute_begins(1.0)
    pace.compute_ends(1.5)
    pace.compute_ends(1.9)
    pace.step_begins(2.0)
    assert pace.spare_ms == 500


@pytest.mark.parametrize(
    ("state_is_here", "windowed", "nearly_in_sync", "replays"),
    [
        (True, False, False, True),
        (False, False, False, False),
        (True, True, False, False),
        (True, False, True, False),
    ],
)
def test_a_joiner_replays_ahead_within_a_share_of_its_spare_time(
    state_is_here: bool, windowed: bool, nearly_in_sync: bool, replays: bool
) -> None:
    """P4: without a budget all others would wait for the whole replay."""
    budgets_ms: list[float | None] = []

    def replay(_report: object, budget_ms: float | None, _on_step: object) -> bool:
        budgets_ms.append(budget_ms)
        return False

    healing: Any = object.__new__(Healing)
    healing._fetcher = SimpleNamespace(report=object() if state_is_here else None)
    healing._windowed, healing._loop = windowed, SimpleNamespace(report_recovery=lambda activity: None)
    healing._catch_up = SimpleNamespace(nearly_in_sync=nearly_in_sync, replay=replay)
    healing._take_values = lambda: True
    healing._replay_ahead(400.0)
    assert budgets_ms == ([REPLAY_SHARE * 400.0] if replays else [])
