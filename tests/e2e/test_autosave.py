"""An unchanged script resumes by itself, and an autosave never changes another job. The oracle is torch in one process."""

import hashlib
import os
import runpy
import shutil
import signal
from pathlib import Path
from unittest import mock

import pytest
import torch
from support import forks

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(300)]

SCRIPT = Path(__file__).with_name("autosave_trainer.py")
RATE, STEPS = "0.01", 12


class Job:
    def __init__(self, folder):
        self.folder, self.autosave, self.launches = folder, folder / "autosave/torchft-plus-autosave", 0

    def launch(self, *flags, groups=1, ranks=2, rate=RATE, **variables):
        """Return the status and the console's text."""
        self.launches += 1
        run, console = self.folder / f"run {self.launches}", self.folder / f"console {self.launches}"
        command = [forks.LAUNCHER, "run", f"--replicas={groups}", f"--ranks-per-replica={ranks}", *flags]
        command += [
            f"--autosave={self.autosave.parent}",
            f"--launch.folder={run}",
            "--fault_tolerance.batch=constant",
        ]
        environment = os.environ | {"NOTES": str(self.folder), **variables}
        status = forks.Forked([*command, "--", "python", str(SCRIPT), rate], environment, console).wait(200)
        return status, console.read_text()

    def steps(self):
        return [int(line) for line in (self.folder / "steps").read_text().split()]

    def files(self):
        """Leave out the claims. The launcher may end a refused group's rank 0 before that has removed its own."""
        paths = (path for path in self.autosave.rglob("*") if ".torchft_plus" not in path.parts)
        files = (file for file in paths if file.is_file() and file.name != "owner.json")
        return {file: hashlib.sha256(file.read_bytes()).hexdigest() for file in files}

    def assert_stock_model(self):
        with mock.patch.dict(os.environ, NOTES=str(self.folder)), torch.random.fork_rng():
            expected = runpy.run_path(str(SCRIPT))["stock"](float(RATE))
        torch.testing.assert_close(torch.load(self.folder / "final.pt"), expected, rtol=0, atol=1e-12)


@pytest.fixture
def stopped(shared, tmp_path):
    """A job of one group of two ranks that has met its time limit in the second epoch. It has two autosaves."""

    def stop(folder):
        status, console = Job(folder).launch("--fault_tolerance.autosave_every_s=0.001", AT="6:SIGUSR1")
        assert status == 128 + signal.SIGUSR1, console
        return folder, console

    folder, console = shared("a job with autosaves", stop)
    job = Job(tmp_path / "job")
    shutil.copytree(folder, job.folder, ignore=shutil.ignore_patterns("run *", "console *"))
    job.console = console
    job.saved = max(int(path.name.split("-")[1]) for path in job.autosave.glob("step-*"))
    return job


def test_a_time_limit_costs_no_step_and_a_finished_job_leaves_no_autosave(stopped):
    assert f"The checkpoint of step {stopped.saved} is on disk" in stopped.console
    status, console = stopped.launch()
    assert status == 0, console
    assert stopped.steps() == list(range(1, STEPS + 1))
    stopped.assert_stock_model()
    assert not stopped.autosave.parent.exists()
    assert f"resumed by itself from step {stopped.saved}" in console and (
        "[resumed]" in console or "[resumed_after_change]" in console
    )


def test_only_trained_tensors_are_written_and_only_once(stopped):
    trained = 8 * (512 * 64 + 64)
    (newest,) = stopped.autosave.glob(f"step-{stopped.saved}-*")
    assert 3 * trained < sum(file.stat().st_size for file in newest.iterdir()) < 3 * trained + 50_000


@pytest.mark.variants(ci=1, long=1)
@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"TARGET": "-1"}, "another gradient"),
        ({"rate": "0.02"}, "lr of the optimizer (0.01 to 0.02)"),
        ({"SEED": "1", "TORCHFT_PLUS_ON_PROGRAM_CHANGE": "warn"}, "omits the frozen tensor"),
        ({"ranks": 1}, "the same number of ranks"),
    ],
)
def test_another_job_is_refused_at_once_and_changes_nothing(stopped, change, message):
    files, steps = stopped.files(), stopped.steps()
    status, console = stopped.launch(**change)
    assert status == 2 and message in console, console
    assert (stopped.files(), stopped.steps()) == (files, steps)


@pytest.mark.long
def test_a_job_whose_autosaves_are_all_damaged_is_refused(stopped):
    for file in stopped.autosave.glob("step-*/rank-1.safetensors"):
        file.write_bytes(file.read_bytes()[:100])
    status, console = stopped.launch()
    assert status == 2 and "to train from the start" in console, console


@pytest.mark.long
def test_a_script_that_fails_after_training_keeps_its_autosaves(stopped):
    status, console = stopped.launch(STATUS="3")
    assert status != 0 and list(stopped.autosave.glob("step-*")), console


def test_a_crash_of_all_groups_costs_only_the_steps_since_the_autosave(tmp_path):
    job = Job(tmp_path)
    status, console = job.launch(
        "--fault_tolerance.autosave_every_s=0.001", groups=2, ranks=1, AT="2:SIGKILL"
    )
    assert status == 0 and "[steps_recomputed]" in console, console
    assert job.steps().count(1) == 1
    job.assert_stock_model()


@pytest.mark.long
def test_all_groups_refuse_a_difference_that_one_has_found(tmp_path):
    job = Job(tmp_path)
    job.launch(groups=2, ranks=1, AT="4:SIGUSR1")
    files, steps = job.files(), job.steps()
    status, console = job.launch(groups=2, ranks=1, TARGET="-1")
    assert status == 2 and "another gradient" in console and "NOT SAVED" not in console, console
    assert (job.files(), job.steps()) == (files, steps)


@pytest.mark.long
def test_a_job_resumes_with_another_number_of_groups(tmp_path):
    job = Job(tmp_path)
    status, console = job.launch(groups=2, ranks=1, AT="4:SIGUSR1")
    assert status == 128 + signal.SIGUSR1, console
    status, console = job.launch(groups=1, ranks=1)
    assert status == 0, console
    assert job.steps() == sorted(job.steps()) and len(job.steps()) <= STEPS + 1
    job.assert_stock_model()
