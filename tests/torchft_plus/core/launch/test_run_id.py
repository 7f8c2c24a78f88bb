"""Which launches are one run, so that a rollback is not repeated."""

import os
from pathlib import Path

import pytest
from rich.console import Console

from torchft_plus.core.launch import run_id
from torchft_plus.tools.runs.run import load_for_launch, supervise, train

SLURM = [{"SLURM_JOB_ID": "7"}, {"SLURM_JOB_ID": "7", "SLURM_RESTART_COUNT": "1"}, {"SLURM_JOB_ID": "8"}]
SKYPILOT = [
    {"SKYPILOT_TASK_ID": "sky-managed-1", "SKYPILOT_INTERNAL_JOB_ID": "1", "SLURM_JOB_ID": "7"},
    {"SKYPILOT_TASK_ID": "sky-managed-1", "SKYPILOT_INTERNAL_JOB_ID": "1", "SLURM_JOB_ID": "8"},
    {"SKYPILOT_TASK_ID": "sky-managed-2", "SKYPILOT_INTERNAL_JOB_ID": "1", "SLURM_JOB_ID": "7"},
]


@pytest.fixture
def launch(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    path = tmp_path / "run.toml"
    path.write_text('[launch]\nreplicas = 2\ncommand = ["python", "train.py"]\n')
    return lambda environment, *overrides: run_id.of_launch(load_for_launch(path, overrides, {}), environment)


@pytest.mark.parametrize("jobs", [SLURM, SKYPILOT], ids=["slurm", "skypilot"])
def test_a_restarted_job_continues_its_launch(launch, jobs):
    first, restarted, other = map(launch, jobs)
    assert first == restarted != other


@pytest.mark.parametrize("jobs", [SLURM, SKYPILOT], ids=["slurm", "skypilot"])
def test_a_restarted_sweep_that_skips_its_finished_run_does_not_continue_that_one(launch, jobs):
    finished, interrupted, restarted = launch(jobs[0]), launch(jobs[0]), launch(jobs[1])
    assert finished not in (interrupted, restarted)


def test_a_restart_may_skip_a_command_and_take_another_run_folder(launch):
    commands = [f'--launch.command=["python", "{name}.py"]' for name in ("first", "second")]
    ids = [launch(SLURM[0], command, "--launch.folder=a") for command in commands]
    assert launch(SLURM[1], commands[1], "--launch.folder=b") == ids[1] != ids[0]


def test_a_given_id_holds_for_every_launch(launch):
    assert {launch({**job, "TORCHFT_PLUS_RUN_ID": "given"}) for job in (*SLURM, *SLURM)} == {"given"}


def test_only_hosts_with_run_folders_of_their_own_need_an_id_without_a_scheduler(launch):
    assert launch({}) == launch({**SLURM[0], "TORCHFT_PLUS_CHAIN": "7"}) == ""
    assert len({"", *(launch({}, "--launch.backend=agents") for _ in range(2))}) == 3


def test_a_job_without_a_folder_for_state_starts(launch, tmp_path, caplog):
    (tmp_path / "state").touch()
    assert launch(SLURM[0]) == ""
    assert "set TORCHFT_PLUS_RUN_ID" in caplog.text


@pytest.mark.slow
@pytest.mark.parametrize(("conduct", "is_passed"), [(train, True), (supervise, False)], ids=["run", "trial"])
def test_the_ranks_get_the_id_of_a_run_but_not_of_a_trial(tmp_path, monkeypatch, conduct, is_passed):
    monkeypatch.chdir(tmp_path)
    command = '["sh", "-c", "printenv TORCHFT_PLUS_RUN_ID > seen"]'
    Path("run.toml").write_text(f"[launch]\nreplicas = 1\nzygote = false\ncommand = {command}\n")
    conduct(
        load_for_launch(Path("run.toml"), []),
        {**os.environ, "TORCHFT_PLUS_RUN_ID": "given"},
        Console(quiet=True),
    )
    assert Path("seen").read_text().strip() == ("given" if is_passed else "")
