"""Links that keep going down and coming back, with the default timeouts (rule L19)."""

from __future__ import annotations

from typing import Any

import pytest
from scripted import Scripted
from simulator.fabric import Symptom
from simulator.flaps import MINUTE_MS, Flap, Schedule

STEP_MS = 7_000
NIC = Flap((2,), 35_000, 25_000, error_ms=30_000)


def play(groups: int, schedule: Schedule, **changes: Any) -> Scripted:
    """Run the schedule. The oracle compares the goodput with that of the same links, dead for good."""
    run = Scripted(groups, **{"compute_ms": (STEP_MS, STEP_MS), "watchdog": True, **changes})
    run.run_flaps(schedule)
    return run


def suspects(run: Scripted) -> set[int]:
    return {int(one.name.rpartition("_")[2]) for one in run.events("lighthouse suspect")}


def test_a_flapping_nic_costs_about_as_much_as_a_dead_one_and_is_moved() -> None:
    flap = Flap((2,), 10_000, 10_000, Symptom.ERROR_AT_NEIGHBOR, error_ms=11_000)
    run = play(4, Schedule((flap,), lasts_ms=6 * MINUTE_MS, begins_ms=10_000), spare_hosts=1)
    assert suspects(run) == {2}
    assert run.world.hits["a suspect is moved"] == 1
    assert run.events("commit")[-1].fields["contributors"] == 4


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("groups", "schedule", "changes", "culprits"),
    [
        pytest.param(4, Schedule((Flap((2,), 20_000, 20_000, Symptom.SILENCE),)), {}, {2}, id="silent"),
        pytest.param(4, Schedule((Flap((2,), 20_000, 20_000, cuts_everything=True),)), {}, {2}, id="one NIC"),
        pytest.param(4, Schedule((Flap((1,), 20_000, 20_000, peer=3),)), {}, {1, 3}, id="one link"),
        pytest.param(
            2, Schedule((Flap((1,), 20_000, 20_000, error_ms=17_000),)), {}, {0, 1}, id="two groups"
        ),
        pytest.param(
            5, Schedule((NIC, Flap((4,), 9_000, 30_000, error_ms=10_000))), {}, {2, 4}, id="two NICs"
        ),
        pytest.param(4, Schedule((NIC,)), {"window": 4}, {2}, id="DiLoCo"),
        pytest.param(
            4,
            Schedule((NIC,), lighthouse_dies_ms=(8 * MINUTE_MS,), culprit_dies_ms=(12 * MINUTE_MS,)),
            {},
            {2},
            id="restarts",
        ),
        pytest.param(
            4, Schedule((Flap((2,), 20_000, 20_000, error_ms=17_000, spares_tests=True),)), {}, {2}, id="load"
        ),
    ],
)
def test_without_a_spare_only_the_culprit_stays_out(
    groups: int, schedule: Schedule, changes: dict[str, Any], culprits: set[int]
) -> None:
    run = play(groups, schedule, **changes)
    assert suspects(run) and suspects(run) <= culprits
