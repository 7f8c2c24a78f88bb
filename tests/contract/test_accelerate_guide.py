"""The diff of docs/accelerate.md: through kills and a resume, the port leaves on disk what the original does."""

import shutil

import pytest
import safetensors.torch
import torch
from contract_rig import ENVIRONMENT
from same_result_rig import Run, run_torchrun

__test__ = ENVIRONMENT == "frameworks"  # The folder runs in both environments.
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(900)]

KILLS = [("kill", 0, 7, 2), ("kill", 1, 27, 1)]
"""Each kills the writer. An epoch has 12 steps, so the second group returns in the third epoch."""
BOTH_GROUPS = "fault_tolerance.min_replica_size = 2\n"
"""No step is taken while a group is down, so the faults do not depend on timing."""


def run_original(folder, world_size):
    folder.mkdir(exist_ok=True)
    run_torchrun("same_result_job.py", world_size, {"framework": "guide"}, folder)
    return folder


@pytest.fixture
def original(shared):
    return shared("the guide's original", lambda folder: run_original(folder, 2))


def launch(folder, keys=BOTH_GROUPS, **options):
    run = Run(folder, groups=2, keys=keys, script="same_result_job.py", framework="guide", **options)
    assert run.status == 0 and len(list(folder.glob("fault-*"))) == len(options.get("faults", [])), run
    return run


def checkpoints(folder):
    files = folder.glob("out/checkpoint-*/model.safetensors")
    return {file.parent.name: safetensors.torch.load_file(file) for file in files}


def curves(folder):
    from tensorboard.backend.event_processing.event_accumulator import EventAccumulator

    events = EventAccumulator(str(folder / "out/curves"), purge_orphaned_data=False).Reload()
    return {
        tag: sorted((one.step, one.value) for one in events.Scalars(tag)) for tag in events.Tags()["scalars"]
    }


def output(folder):
    return {
        "ema": torch.load(folder / "out/ema.pt"),
        "checkpoints": checkpoints(folder),
        "curves": curves(folder),
    }


def assert_close(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=1e-5)


def test_the_port_saves_and_logs_what_the_original_does(tmp_path, original):
    run = launch(tmp_path, faults=KILLS)
    expected = output(original)
    assert len(expected["checkpoints"]) == 7 and expected["curves"].keys() == {"lr", "loss", "ema"}
    assert_close(output(tmp_path), expected)
    warnings = [event["text"] for event in run.events("warning") if "min_replica_size" not in event["text"]]
    assert not run.events("own_counter") and not warnings, run


@pytest.mark.long
def test_the_port_with_two_ranks_in_a_group_and_top_ups(tmp_path):
    launch(tmp_path / "port", keys="", ranks=2, faults=[("kill", 0, 2, 2)]).assert_recovered()
    assert_close(output(tmp_path / "port"), output(run_original(tmp_path / "original", 4)))


@pytest.mark.long
def test_the_port_resumes_within_an_epoch(tmp_path, original):
    launch(tmp_path / "first")
    shutil.copytree(tmp_path / "first/out/checkpoint-15", tmp_path / "resumed/out/checkpoint-15")
    launch(tmp_path / "resumed")
    found, expected = output(tmp_path / "resumed"), output(original)
    assert_close(found["ema"], expected["ema"])
    assert_close(found["curves"]["loss"], expected["curves"]["loss"][1:])


@pytest.mark.feature("A script's own step counter is reported", "accelerate")
def test_with_only_the_import_no_checkpoint_is_wrong_and_the_verdict_has_a_reservation(tmp_path, original):
    """The restarted groups begin at epoch 0 with a counter of 0, and call ``item()`` on the sum of each past epoch."""
    faults, keys = [("kill", 0, 15, 2), ("kill", 1, 18, 1)], 'fault_tolerance.batch = "wait"'
    run = launch(tmp_path, keys=keys, faults=faults, import_only=True, resumes=False)
    assert len({row["process"] for row in run.steps}) == 4, run
    found, expected = checkpoints(tmp_path), checkpoints(original)
    assert_close(found, expected)
    assert [step for step, _ in curves(tmp_path)["ema"]] == [0, 1, 2]
    assert "[own_counter]" in run.console.splitlines()[-1], run
    assert any("register_for_checkpointing" in event["text"] for event in run.events("warning")), run
