"""The policies that go back to a saved state, against cases computed by hand and against closed forms."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

import pytest

from torchft_plus.tools.goodput.failures import Failure, failures_of
from torchft_plus.tools.goodput.ledger import Account
from torchft_plus.tools.goodput.recovery import Recovery
from torchft_plus.tools.goodput.rollback import WAYS
from torchft_plus.tools.goodput.scenario import Scenario
from torchft_plus.tools.goodput.study import run_policy

PLAIN = Scenario(
    replicas=4,
    hours=1_000 / 3_600,  # 100 steps
    mtbf_s=math.inf,
    step_s=10.0,
    restart_s=100.0,
    state_gb=25.0,
    bandwidth_gbps=10.0,  # 20 s, and 80 s to the cloud
    checkpoint_minutes=5.0,  # 30 steps
    reconfigure_s=2.0,
    snapshot_s=0.0,
)
UNUSED = Recovery((), (), ())


def play(policy: str, *failures: tuple[float, int | None], **changes: Any) -> Account:
    return run_policy(policy, replace(PLAIN, **changes), [Failure(*one) for one in failures], UNUSED, 0)


def test_elastic_restarts_all_groups_when_one_fails_and_again_when_it_returns() -> None:
    """Back to step 30. Three train from 425 + 50 + 20 until the fourth is there at 525, and four from 595 on."""
    account = play("elastic", (425.0, 2))
    assert (account.steps, account.lost_steps, account.stall_s) == (30 + 3 + 40, 12.5, 2 * 70)
    assert account.goodput == (30 * 4 + 3 * 3 + 40 * 4) / 400
    assert account.seconds_with == (140, 0, 0, 30, 830)


def test_elastic_readmits_a_group_at_no_cost_during_a_restart() -> None:
    """Reading takes 80 s, so the restart lasts until 555, and the group is back at 525."""
    account = play("elastic", (425.0, 2), bandwidth_gbps=2.5)
    assert (account.steps, account.stall_s, account.seconds_with[3]) == (30 + 44, 130, 0)


@pytest.mark.parametrize(
    ("at_s", "changes", "kept", "stall_s"),
    [
        (425.0, {}, 32, 100 + 80),  # Saves are 8 steps apart. The save of step 40 is uploaded at 480.
        (75.0, {}, 0, 100 + 80),
        (85.0, {}, 0, 100 + 80),
        (424.0, {"cloud_gbps": 40.0}, 41, 100 + 5),  # A save each step, which is uploaded 5 s later.
        (426.0, {"cloud_gbps": 40.0}, 42, 100 + 5),
    ],
)
def test_cloud_async_goes_back_to_the_last_save_that_is_uploaded(
    at_s: float, changes: dict[str, float], kept: int, stall_s: float
) -> None:
    account = play("cloud-async", (at_s, 2), **changes)
    assert account.lost_steps == pytest.approx(at_s / 10 - kept) and account.stall_s == stall_s
    assert account.steps == kept + (1_000 - at_s - stall_s) // 10 and account.goodput == account.steps / 100
    assert account.seconds_with == (stall_s, 0, 0, 0, 1_000 - stall_s), "all wait for the lost group"


def test_cloud_async_does_not_lose_the_save_that_it_has_just_read() -> None:
    """It resumes from step 32 at 605, and fails two steps later."""
    account = play("cloud-async", (425.0, 2), (625.0, 1))
    assert (account.steps, account.lost_steps) == (32 + (1_000 - 625 - 180) // 10, 10.5 + 2)


def test_the_controller_shrinks_and_grows() -> None:
    """Back to step 42. Three train from 427 to 525, which is 9.8 steps. All pause 2 + 20 s, and finish the tenth."""
    account = play("controller", (425.0, 2))
    assert (account.steps, account.lost_steps, account.stall_s) == (42 + 9 + 46, 0.5, 2 + 22)
    assert account.goodput == (42 * 4 + 9 * 3 + 46 * 4) / 400


def test_the_controller_goes_back_to_its_last_snapshot() -> None:
    """A pause of 1 s each 10 steps makes steps of 10.1 s, so 42 are done at 425. The snapshot is read in 1 s."""
    account = play("controller", (425.0, 2), snapshot_s=1.0)
    assert account.lost_steps == pytest.approx(425 / 10.1 - 40)
    assert account.seconds_with[0] == pytest.approx(2 + 1 + 22)


@pytest.mark.parametrize("policy", ["elastic", "controller"])
def test_a_second_failure_of_an_absent_group_only_delays_its_return(policy: str) -> None:
    once, twice = play(policy, (425.0, 2)), play(policy, (425.0, 2), (505.0, 2))
    assert (twice.failures, twice.lost_steps, twice.stall_s) == (2, once.lost_steps, once.stall_s)
    assert twice.seconds_with[3] == once.seconds_with[3] + 80


@pytest.mark.parametrize("policy", WAYS)
def test_rollback_policies_are_unaffected_by_a_lighthouse_failure(policy: str) -> None:
    assert play(policy, (425.0, None)) == play(policy)


@pytest.mark.parametrize(
    ("policy", "snapshot_s", "pause_per_step_s"),
    [
        ("elastic", 1.0, 0.0),
        ("controller", 1.0, 1 / 10),
        ("controller", 0.25, 0.25 / 3),
        ("cloud-async", 1.0, 1 / 10),
        ("cloud-async", 0.25, 0.25 / 8),  # The upload sets the pace.
    ],
)
def test_snapshots_take_at_most_a_hundredth_and_count_as_stall(
    policy: str, snapshot_s: float, pause_per_step_s: float
) -> None:
    account = play(policy, snapshot_s=snapshot_s, hours=1_000.0)
    assert account.goodput == pytest.approx(10 / (10 + pause_per_step_s), abs=1e-5)
    assert account.stall_s == pytest.approx(3_600_000 * pause_per_step_s / (10 + pause_per_step_s))
    assert account.lost_steps == 0


@pytest.mark.parametrize(
    ("policy", "cost_s"),
    [
        ("elastic", 300 / 2 + 2 * 70 + (100 - 70) / 4),
        ("cloud-async", 80 / 2 + 80 + 180),
        ("controller", 10 / 2 + 2 + 22 + 90 / 4),  # Nine whole steps fit into 100 - 2 s.
    ],
)
def test_each_of_many_rare_failures_costs_what_the_closed_form_says(policy: str, cost_s: float) -> None:
    """That is half the time between saves, the upload, the pauses, and a quarter of the time with three groups."""
    scenario = replace(PLAIN, hours=60_000.0, mtbf_s=100_000.0)
    account = run_policy(policy, scenario, failures_of(scenario, 0), UNUSED, 0)
    assert account.failures > 2_000
    assert (1 - account.goodput) * scenario.duration_s / account.failures == pytest.approx(cost_s, rel=0.03)
