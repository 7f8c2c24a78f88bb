"""A fault of the script ends the run, or keeps one group out, instead of causing a crash loop."""

import json
import os
import shutil
from pathlib import Path

import pytest
from support import forks

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]

WEIGHT = str(-sum(range(20)) / 2)
"""Each step subtracts the mean of its two samples."""


def launch(folder, fault, *flags, groups=2, ranks=0):
    ranks = ranks or 2 // groups
    command = [forks.LAUNCHER, "run", f"--replicas={groups}", f"--ranks-per-replica={ranks}", *flags]
    command += ["--launch.restart_delay_ms=0", "--launch.restart_delay_max_ms=0"]  # No outage is awaited.
    command += [f"--launch.folder={folder}/run-{fault}", "--", "python"]
    command += [str(Path(__file__).with_name("faulty_trainer.py")), str(folder)]
    status = forks.Forked(command, os.environ | {"FAULT": fault}, folder / "console").wait(300)
    return status, (folder / "console").read_text()


def test_a_repeated_exception_ends_the_run_with_its_traceback_and_loses_no_step(tmp_path):
    autosave = f"--autosave={tmp_path}/saves"
    status, console = launch(tmp_path, "outage", autosave)
    end = console.partition("every group has failed twice at the same step")[2]
    assert status == 1 and "Traceback (most recent call last)" in end and "in read_sample" in end, console
    assert "The checkpoint of step 6 is on disk" in end, console
    (tmp_path / "steps").unlink()
    status, console = launch(tmp_path, "fixed", autosave)
    assert status == 0 and (tmp_path / "steps").read_text().split()[0] == "7", console
    assert (tmp_path / "weight").read_text() == WEIGHT


@pytest.mark.long
@pytest.mark.parametrize(("groups", "ranks"), [(3, 2), (1, 2), (2, 1)])
def test_a_batch_that_fails_twice_is_named_and_the_named_setting_gets_past_it(tmp_path, groups, ranks):
    """One rank of a group raises, while the other waits in a collective."""
    size = groups * ranks
    position, virtual_rank = divmod(13, size)
    autosave = f"--autosave={tmp_path}/saves"
    status, console = launch(tmp_path, "raise", autosave, groups=groups, ranks=ranks)
    summary = json.loads((tmp_path / "run-raise/summary.json").read_text())
    assert (status, summary["saved_step"]) == (11, position), console
    place = f"virtual rank {virtual_rank} at position {position} of epoch 0"
    assert f"in step {position + 1}, the batch of {place}" in summary["reason"]
    assert "KeyError: 'a bad sample'" in summary["reason"]

    shutil.rmtree(tmp_path / "run-raise")
    steps = -(-20 // size)
    bad = range(position + 1, 40, steps)  # The sample returns in every epoch.
    assert summary["reason"].endswith(f"--fault_tolerance.skip_data {bad[0]}")
    skip = f"--fault_tolerance.skip_data={','.join(map(str, bad))}"
    status, console = launch(tmp_path, "raise", autosave, skip, groups=groups, ranks=ranks)
    assert status == 0 and "[data_skipped]" in console.splitlines()[-1], console
    means = [sum((step * size + rank) % 20 for rank in range(size)) / size for step in range(steps)]
    kept = [means[index % steps] for index in range(40) if index + 1 not in bad]
    assert float((tmp_path / "weight").read_text()) == pytest.approx(-sum(kept[:10]))


@pytest.mark.long
def test_a_repeated_hang_ends_the_run_at_the_scripts_own_timeout(tmp_path):
    status, console = launch(tmp_path, "hang")
    end = console.partition("every group has failed twice at the same step")[2]
    assert status == 1 and "in read_sample" in end, console
    assert "8 s (the timeout of the script's process group)" in end, console


@pytest.mark.long
@pytest.mark.parametrize(
    ("fault", "cause"), [("refuse", "is not empty"), ("skip", "status 0 before training")]
)
def test_the_others_finish_if_a_restarted_script_refuses_the_output_folder(tmp_path, fault, cause):
    status, console = launch(tmp_path, fault)
    assert status == 0 and (tmp_path / "weight").read_text() == WEIGHT, console
    assert console.count("runs the script from the top") == 1 and cause in console.splitlines()[-1], console
    assert (tmp_path / f"run-{fault}/logs/replica_1.0.log").read_text().count("--- incarnation") == 3


@pytest.mark.long
def test_a_run_has_not_finished_if_its_only_group_skips_training_after_a_restart(tmp_path):
    status, console = launch(tmp_path, "skip", groups=1)
    assert status == 1 and "status 0 before training" in console, console
