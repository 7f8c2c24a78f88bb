"""What a whole run does about a difference from the stock job that one rank finds. The oracle is torch in one process."""

import json
import os
import runpy
from pathlib import Path
from unittest import mock

import pytest
import torch
from support import forks

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

SCRIPT = Path(__file__).with_name("halting_trainer.py")
RATE = 0.01


def launch(folder, *flags, groups=2, **variables):
    """Return the summary and the console's text."""
    run = folder / f"run {len(list(folder.glob('run *')))}"
    command = [forks.LAUNCHER, "run", f"--replicas={groups}", f"--ranks-per-replica={2 // groups}", *flags]
    command += [f"--autosave={folder / 'autosave'}", f"--launch.folder={run}", "--", "python", str(SCRIPT)]
    environment = os.environ | {"NOTES": str(folder), **variables}
    status = forks.Forked([*command, str(RATE)], environment, run.with_name(f"console of {run.name}")).wait(
        200
    )
    console = run.with_name(f"console of {run.name}").read_text()
    summary = json.loads((run / "summary.json").read_text())
    assert summary["exit_code"] == status, console
    return summary, console


def assert_stock_model(folder):
    with mock.patch.dict(os.environ, NOTES=str(folder)), torch.random.fork_rng():
        expected = runpy.run_path(str(SCRIPT.with_name("autosave_trainer.py")))["stock"](RATE)
    torch.testing.assert_close(torch.load(folder / "final.pt"), expected, rtol=0, atol=1e-12)


@pytest.mark.variants(ci=1)
@pytest.mark.parametrize(("groups", "finder"), [(2, "replica_1 0"), (1, "replica_0 1")])
def test_the_run_saves_the_step_before_and_continues_once_the_difference_is_accepted(
    tmp_path, groups, finder
):
    find = f"{finder} 6 same_data"
    summary, console = launch(tmp_path, groups=groups, FIND=find)
    assert (summary["exit_code"], summary["halted_for"]) == (2, "same_data"), console
    assert (summary["steps"], summary["saved_step"], summary["failure_count"]) == (5, 5, 0), console
    assert 'the cause. To accept this difference from the stock job, add "same_data"' in summary["reason"]
    assert "Traceback" not in console and not (tmp_path / "final.pt").exists()

    summary, console = launch(
        tmp_path, '--fault_tolerance.accept_differences=["same_data"]', groups=groups, FIND=find
    )
    assert (summary["exit_code"], summary["first_step"]) == (0, 5), console
    assert "it differed [same_data]" in console.splitlines()[-1]
    assert_stock_model(tmp_path)


@pytest.mark.long
def test_a_returning_group_stays_out_and_the_others_finish_with_the_stock_model(tmp_path):
    summary, console = launch(tmp_path, FIND="replica_1 0 0 state_not_restored", KILL_AT="2")
    assert (summary["exit_code"], summary["abandoned"]) == (0, "replica_1"), console
    assert "this group stays out, and the others continue: the cause" in console
    assert {one["concerns"] for one in summary["coded_reservations"] if one["certainty"] == "known"} == {
        "time"
    }
    assert_stock_model(tmp_path)


@pytest.mark.long
def test_a_launch_that_continues_a_model_with_a_difference_has_status_9_too(tmp_path):
    summary, console = launch(tmp_path, FIND="replica_1 0 3 diverged", STOP_AT="6")
    assert (summary["finished"], summary["steps"], summary["unaccepted"]) == (False, 5, ["diverged"]), console
    summary, console = launch(tmp_path)
    assert (summary["exit_code"], summary["first_step"], summary["unaccepted"]) == (9, 5, ["diverged"]), (
        console
    )
    assert "the model has a difference from the stock job, found by step 4" in console


@pytest.mark.long
def test_a_halt_for_a_difference_that_is_trained_already_stays_with_its_save(tmp_path):
    summary, console = launch(tmp_path, FIND="replica_1 0 3 same_data", IS_TRAINED="1")
    assert (summary["exit_code"], summary["saved_step"]) == (2, 2), console
    summary, console = launch(tmp_path)
    assert (summary["exit_code"], summary["first_step"], summary["unaccepted"]) == (9, 2, ["same_data"]), (
        console
    )
