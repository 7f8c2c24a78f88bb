"""Unusual scripts (``VARIANTS`` in ``jobs/``), and runs whose groups change in other ways than by a fault."""

import os
import signal

import pytest
import torch

from differential import disturbances, outputs
from differential.judge import judge
from differential.play import Player, describe
from differential.scripted import count_starts, events, run_launches
from differential.traits import Case
from lighthouse import cli

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900), pytest.mark.xdist_group("variants")]

FRAMEWORKS = ("trainer", "accelerate", "lightning")
EXACT = {"fault_tolerance.exact_sums": True, "fault_tolerance.audit_every": 5, "launch.max_replicas": 3}
NEW_RUN = EXACT | {"fault_tolerance.virtual_groups": 2}


@pytest.fixture(scope="session")
def player(shared):
    return Player(shared)


def differences(case, expected, ours, starts):
    """The judge knows only the starts that follow from a case's traits."""
    found = judge(case, expected, ours)
    found.pop("restarts", None)
    return found if count_starts(ours) == starts else found | {"starts": count_starts(ours)}


def saved_weights(result):
    files = [one for one in result.output.rglob("*") if one.is_file()]
    return {one.relative_to(result.output): weights for one in files if (weights := outputs.weights(one))}


def has_contributed(launch, group):
    commits = launch.events(f"replica_{group}.0", "commit")
    return any(one["contributed"] for one in commits)


def scale(launch, groups):
    """The launcher refuses until it has heard of a commit."""
    while cli.main(["scale", str(groups), "--address", str(launch.folder / "run")]):
        launch.run_for(0.5, hold=lambda one: True)


def slow_down_shrink_and_stop(launch, case):
    """Group 2 is a spare, until it replaces the slow group 1."""
    while not has_contributed(launch, 2):
        slow = launch.catch(lambda one: one.step and (one.group == 1 or has_contributed(launch, 2)))
        launch.run_for(1.5, hold=lambda one: False)
        launch.release(slow)
    assert not launch.events("replica_2.0", "commit")[0]["contributed"], "group 2 was no spare"
    scale(launch, 2)
    disturbances.stop(launch, case)


def grow_and_kill(launch, case):
    """One of the new groups is a spare, until group 0 dies."""
    launch.until(lambda: len({one.step for one in launch.reports if one.step}) == 2)
    step = launch.step
    scale(launch, 3)
    launch.until(
        lambda: all(launch.events(f"replica_{group}.0", "start") for group in (1, 2)),
        hold=lambda one: one.step > step,
    )
    disturbances._until_admitted(launch, 1)
    disturbances._until_admitted(launch, 2)
    disturbances._slow_down(
        launch, lambda: all(launch.events(f"replica_{group}.0", "proof") for group in (1, 2)), longest_s=2.0
    )
    disturbances._kill_and_restart(launch, case, group=0)
    disturbances._until_admitted(launch, 0)


@pytest.mark.feature("Failures do not change the result", "plain", *FRAMEWORKS)
@pytest.mark.feature("Bit for bit (`exact_sums`)", "plain", *FRAMEWORKS)
@pytest.mark.feature("Streams and batch samplers", "plain", *FRAMEWORKS)
@pytest.mark.feature("Spares and audits", "plain", *FRAMEWORKS)
@pytest.mark.feature("Scaling without changing the result", "plain", *FRAMEWORKS)
@pytest.mark.feature("Work moves away from a slow group", "plain", *FRAMEWORKS)
@pytest.mark.feature("Resuming with another number of groups", "plain", *FRAMEWORKS)
@pytest.mark.feature("`warm_up` before a group joins", *FRAMEWORKS)
@pytest.mark.feature("`ReduceLROnPlateau`", *FRAMEWORKS)
@pytest.mark.variants(long=1)
@pytest.mark.parametrize(
    "front_end",
    ["trainer", *(pytest.param(one, marks=pytest.mark.long) for one in ("plain", "accelerate", "lightning"))],
)
def test_the_number_and_the_speed_of_the_groups_change_no_bit(front_end, player, tmp_path):
    case = Case(front_end=front_end, variant="adaptive", fault="stop")
    ours = run_launches(
        player,
        case,
        tmp_path,
        (NEW_RUN | {"launch.replicas": 3}, slow_down_shrink_and_stop),
        (EXACT | {"launch.replicas": 1}, grow_and_kill),
    )
    assert not differences(case, player._stock_of(case), ours, starts=7), describe(tmp_path)
    assert events(tmp_path, "shards_moved") and not events(tmp_path, "samples_skipped")
    assert {bool(one["distrusted"]) for one in events(tmp_path, "audit")} == {False}
    assert not events(tmp_path, "divergence")

    alone = (NEW_RUN | {"launch.replicas": 1}, disturbances.none)
    expected = saved_weights(run_launches(player, case, tmp_path / "alone", alone))
    found = saved_weights(ours)
    assert expected
    torch.testing.assert_close({name: found[name] for name in expected}, expected, rtol=0, atol=0)


@pytest.mark.long
def test_dropout_and_augmentation_depend_neither_on_a_kill_nor_on_a_faulty_host(player, tmp_path):
    """Our random numbers differ from the stock job's, so an undisturbed run takes its place."""
    case = Case(variant="dropout", workers=1, accumulate=2, fault="kill")
    # Balancing could leave the faulty group without a batch.
    keys = {"fault_tolerance.on_spike": "skip", "fault_tolerance.balance": False}
    calm = run_launches(player, case, tmp_path / "calm", (keys, disturbances.none))
    ours = run_launches(player, case, tmp_path, (keys, disturbances.kill), variables={"SPIKE_STEP": "26"})
    assert not judge(case, calm, ours), describe(tmp_path)
    assert [(one["step"], one["action"]) for one in events(tmp_path, "spike")] == [(26, "recomputed")]


def kill_and_lose_all_after_an_epoch(launch, case):
    disturbances.kill(launch, case)
    launch.catch(lambda one: one.step >= 12)
    for pid in {one.group: one.pid for one in launch.reports}.values():
        os.kill(pid, signal.SIGKILL)


@pytest.mark.long
@pytest.mark.feature("Manual optimization", "lightning")
def test_a_gan_survives_a_kill_and_resumes_at_the_end_of_an_epoch(player, tmp_path):
    case = Case(front_end="lightning", variant="gan", batch="wait", fault="total_loss")
    ours = run_launches(player, case, tmp_path, ({}, kill_and_lose_all_after_an_epoch))
    assert not differences(case, player._stock_of(case), ours, starts=5), describe(tmp_path)
    assert "same_data" not in dict(ours.launches[0].reservations)


@pytest.mark.long
def test_trainer_counts_each_step_once_and_the_tokens_of_the_whole_job(player, tmp_path):
    case = Case(front_end="trainer", variant="counts", batch="wait", fault="kill")
    assert not player.compare(case, tmp_path), describe(tmp_path)


@pytest.mark.long
def test_trainer_refuses_groups_that_have_estimated_different_max_steps(player, tmp_path):
    variables = {"MISCOUNTS_STEPS": "replica_1"}
    ours = run_launches(
        player, Case(front_end="trainer"), tmp_path, ({}, disturbances.none), variables=variables
    )
    assert ours.launches[0].status == 2 and "max_steps is" in describe(tmp_path), describe(tmp_path)


@pytest.mark.long
def test_a_job_that_waits_for_all_groups_ends_when_one_is_given_up(player, tmp_path):
    def kill(launch, case):
        os.kill(launch.catch(lambda one: one.step == 3).pid, signal.SIGKILL)

    ours = run_launches(player, Case(batch="wait"), tmp_path, ({"launch.max_restarts": 0}, kill))
    assert ours.launches[0].status == 1 and "it needs 2 groups" in describe(tmp_path), describe(tmp_path)
