"""The table of events in docs/reference/slurm-jobs.md, in both forms of a run."""

from __future__ import annotations

import json
import subprocess
import sys
import sysconfig
import time
from collections.abc import Callable
from pathlib import Path

import constant_titan
import pytest
import test_slurm
from cluster_run import ROOT, kill
from forked_run import ForkedRun
from guide_commands import commands
from guide_shell import SLURM, Shell
from slurm_cluster import SlurmCluster
from support.shared_runs import SharedRuns
from test_slurm import ENVIRONMENT, TWO_JOBS, MakeRun, follow, sbatch, submit

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(3000), pytest.mark.xdist_group("slurm")]
slurm = test_slurm.slurm
newer_slurm = test_slurm.newer_slurm
PATIENCE_S = 600


def both_forms(*, one_job_turn: int, two_jobs_turn: int) -> pytest.MarkDecorator:
    one_job = pytest.param((), id="one-job", marks=pytest.mark.turn(one_job_turn))
    two_jobs = pytest.param(TWO_JOBS, id="two-jobs", marks=pytest.mark.turn(two_jobs_turn))
    return pytest.mark.parametrize("form", [one_job, two_jobs])


class Events:
    """Makes things happen to a submitted run, whose partition has exactly the groups' nodes."""

    def __init__(self, slurm: SlurmCluster, run: ForkedRun) -> None:
        self.slurm = slurm
        self.run = run
        self._launches = 0
        for partition in ("train", "first"):
            slurm.ask("scontrol", "update", f"PartitionName={partition}", f"Nodes=n[1-{len(run.names)}]")

    def until(self, condition: Callable[[], object], what: str) -> None:
        """Meanwhile start requeued jobs, which SLURM would hold back for two minutes."""

        def holds() -> bool:
            if condition():
                return True
            queue = self.slurm.ask("squeue", "-ho%A %T %r").splitlines()
            time.sleep(0.5)
            for job in (line.split()[0] for line in queue if line.endswith("PENDING BeginTime")):
                self.slurm.start_requeued(job)
            return False

        self.run.until(holds, what, PATIENCE_S)

    def job(self) -> str:
        return self.slurm.ask("squeue", "-ho%A", "--name=run,my-run", "--states=RUNNING")

    def steps(self, after: float = 0.0) -> list[int]:
        return [
            one["step"] for name in self.run.names for one in self.run.events(f"{name}.0", "commit", after)
        ]

    def next_launch(self) -> int:
        """Wait until all groups train in a new run folder, and return the step from which they began."""
        self._launches += 1
        self.until(lambda: len(list(self.run.directory.glob("run/*/events"))) >= self._launches, "a launch")
        follow(self.run, self._launches)
        self.run.until(
            lambda: all(self.run.events(f"{one}.0", "commit") for one in self.run.names), "a step", PATIENCE_S
        )
        return min(self.steps()) - 1

    def await_stop(self) -> int:
        """Return the last step of the launch."""
        self.run.until((self.run.folder / "summary.json").exists, "the summary", PATIENCE_S)
        return max(self.steps())

    def await_adoption(self, since: float) -> None:
        run = self.run
        self.until(
            lambda: len(run.events("launcher", "host", since, state="up")) >= len(run.names), "the adoption"
        )
        self.await_step()
        assert all(run.life(name)["time"] < since for name in run.names), "no group has restarted"

    def await_step(self) -> None:
        since = time.time()
        self.run.until(lambda: self.steps(since), "another step", PATIENCE_S)

    def kill_launcher(self) -> None:
        [lighthouse] = self.run.events("launcher", "spawn", replica_id="lighthouse")[-1]["pids"]
        parent = Path(f"/proc/{lighthouse}/stat").read_text().rpartition(")")[2].split()[1]
        self.await_adoption(kill([int(parent)]))

    def kill_step(self, name: str, node: str) -> float:
        """Return the time of the kill."""
        steps = self.slurm.ask("squeue", "--steps", "-ho%i %j %N").splitlines()
        [step] = (line.split()[0] for line in steps if line.endswith(f" {name} {node}"))
        since = time.time()
        self.slurm.ask_as_user("scancel", "--signal=KILL", step)
        return since

    def preempt(self, grace_s: int) -> None:
        self.slurm.ask("scontrol", "update", "PartitionName=train", f"GraceTime={grace_s}")
        self.slurm.ask("sbatch", "-pfirst", "--exclusive", "--output=/dev/null", "--wrap=true")

    def await_empty_queue(self) -> None:
        self.until(lambda: not self.slurm.ask("squeue", "-h"), "no job to be left")


def saved_step(run: ForkedRun) -> int:
    import torch

    return torch.load(run.directory / "saved")["manager"]["step"]


@pytest.mark.long
@pytest.mark.parametrize(
    "form", [(), pytest.param(TWO_JOBS, marks=pytest.mark.turn(0))], ids=["one-job", "two-jobs"]
)
def test_a_killed_launcher_a_preemption_and_scancel_lose_no_step(
    slurm: SlurmCluster, make_run: MakeRun, form: tuple[str, ...]
) -> None:
    run = make_run(1, f"stop_grace_s = 100\n{ENVIRONMENT}")
    events = Events(slurm, run)
    submit(slurm, run, "--no-check", "--for-hosts=--gpus-per-node=2", form=form, starts=False)
    events.next_launch()
    assert b"\0ROCR_VISIBLE_DEVICES=0,1\0" in Path(f"/proc/{run.agent_of('n1')}/environ").read_bytes()
    succession = f"\0TORCHFT_PLUS_SUCCESSION={events.job()}.0\0"
    assert succession.encode() in b"\0" + Path(f"/proc/{run.agent_of('n1')}/environ").read_bytes()
    events.kill_launcher()
    if not form:
        events.await_adoption(events.kill_step("launcher", "n1"))
    events.preempt(grace_s=3000)
    assert events.await_stop() == events.next_launch()
    slurm.ask_as_user("scancel", events.job())
    events.await_empty_queue()
    assert saved_step(run) == events.await_stop()


@pytest.mark.long
@pytest.mark.parametrize(
    "version",
    [
        pytest.param("slurm", marks=pytest.mark.turn(1)),
        pytest.param("newer_slurm", marks=pytest.mark.turn(2)),
    ],
)
def test_one_job_survives_a_lost_agents_step_and_its_live_first_node_set_down(
    request: pytest.FixtureRequest, make_run: MakeRun, version: str
) -> None:
    slurm = request.getfixturevalue(version)
    run = make_run(2, f"stop_grace_s = 100\n{ENVIRONMENT}")
    events = Events(slurm, run)
    shell = Shell(run, slurm.as_user())
    [submit_chain] = commands(SLURM, "The time limit")
    shell.do(submit_chain)
    job = shell.value("job")
    assert slurm.ask("squeue", "-ho%l", "-j", job) == "12:00:00"
    slurm.ask_as_user("sbatch", "-pbatch", f"--dependency=afterok:{job}", "--wrap=touch followed")
    events.next_launch()
    run.await_all()
    since = events.kill_step("agent", "n2")
    run.until(lambda: run.events("launcher", "host", since, host="n2", state="up"), "its agent", PATIENCE_S)
    run.await_all(time.time())

    slurm.ask("scontrol", "update", "NodeName=n1", "State=DOWN", "Reason=health check")
    slurm.ask("scontrol", "update", "PartitionName=train", "Nodes=n[2-3]")
    events.next_launch()
    assert events.job() == job and not (run.directory / "followed").exists()
    run.order_end()
    events.await_empty_queue()
    assert (run.directory / "followed").exists(), "afterok has waited for the run's end"


@pytest.mark.long
@pytest.mark.parametrize("script", ["0.7.0/slurm_two_jobs.sh", "0.7.0/slurm_one_job.sh"])
def test_a_released_script_takes_its_chain_through_a_time_limit(
    slurm: SlurmCluster, make_run: MakeRun, script: str
) -> None:
    """They were printed with --max-jobs 2."""
    run = make_run(1, f"stop_grace_s = 100\n{ENVIRONMENT}")
    text = (ROOT / "tests/compat/fixtures" / script).read_text()
    text = text.replace("@PYTHON@", sys.executable).replace("@DIRECTORY@", str(run.directory))
    (run.directory / "job.sh").write_text(text)
    events = Events(slurm, run)
    job = sbatch(slurm, run)
    events.next_launch()
    slurm.ask_as_user("scancel", "--batch", "--signal=USR1", job)
    assert events.await_stop() == events.next_launch()
    run.order_end()
    events.await_empty_queue()
    assert json.loads((run.folder / "summary.json").read_text())["exit_code"] == 0


@pytest.mark.long
@pytest.mark.turn(0)
def test_two_jobs_save_and_end_although_the_launchers_job_is_gone(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    run = make_run(1, ENVIRONMENT)
    events = Events(slurm, run)
    for partition, nodes in {"gpu": "n1", "cpu": "b1"}.items():
        slurm.ask("scontrol", "create", f"PartitionName={partition}", f"Nodes={nodes}", "Hidden=YES")
    [submit_both] = commands(SLURM, "Two jobs")
    job = Shell(run, slurm.as_user()).do(submit_both).removeprefix("Submitted batch job ")
    events.next_launch()
    assert sorted(slurm.ask("squeue", "-ho%P %a").splitlines()) == ["cpu mine", "gpu mine"]
    slurm.ask("scontrol", "update", f"JobId={job}", "Requeue=0")
    slurm.fail_node(slurm.ask("squeue", "-ho%B", "-j", job))
    events.await_empty_queue()
    run.folder /= "hosts/n1"
    assert saved_step(run) == max(events.steps())


def python_without_torchtitan(folder: Path) -> Path:
    subprocess.run([sys.executable, "-m", "venv", "--without-pip", folder], check=True, timeout=120)
    packages = next(folder.glob("lib/*/site-packages"))
    for package in Path(sysconfig.get_path("purelib")).iterdir():
        if not package.name.startswith("torchtitan"):
            (packages / package.name).symlink_to(package)
    return folder / "bin/python"


def python_without_slurm(folder: Path) -> Path:
    """Return a wrapper like the one for Apptainer."""
    folder.mkdir()
    for name in ("srun", "squeue", "scontrol", "sbatch", "scancel"):
        (folder / name).symlink_to("/bin/false")
    wrapper = folder / "enter"
    wrapper.write_text(f'#!/bin/sh\nPATH={folder}:$PATH exec {sys.executable} "$@"\n')
    wrapper.chmod(0o755)
    return wrapper


def use_own_environment(run: ForkedRun, form: tuple[str, ...], *options: str) -> None:
    """Write job.sh with a Python that lacks torchtitan. The trainers get one that lacks SLURM."""
    inside = python_without_slurm(run.directory / "image")
    outside = python_without_torchtitan(run.directory / "login")
    run.edit("[launch]\n", f'[launch]\nbackend = "slurm"\nhost_python = "{inside}"\n')
    words = [outside, "-m", "torchft_plus", "slurm", "run.toml", *form, *options]
    script = subprocess.check_output(words, cwd=run.directory, env=run.environment, timeout=PATIENCE_S)
    (run.directory / "job.sh").write_bytes(script)
    if not form:
        outside.unlink()


# After a node's repair, SLURM calls idle nodes busy until it pings them, which it does every third of this timeout.
@pytest.mark.long
@pytest.mark.parametrize("newer_slurm", [{"timeout_s": 30}], indirect=True, ids=["unstable"])
@both_forms(one_job_turn=1, two_jobs_turn=2)
def test_a_run_in_its_own_environment_survives_lost_nodes_requeues_and_its_time_limit(
    newer_slurm: SlurmCluster, make_run: MakeRun, form: tuple[str, ...]
) -> None:
    slurm = newer_slurm
    run = make_run(2, f"stop_grace_s = 100\n{ENVIRONMENT}")
    use_own_environment(run, form, "--no-check", "--max-jobs=2")
    events = Events(slurm, run)
    job = sbatch(slurm, run)
    events.next_launch()

    events.kill_launcher()
    slurm.fail_node("n2")
    events.await_step()
    events.await_step()
    slurm.repair_node("n2")
    slurm.ask("scontrol", "requeue", job)
    assert events.await_stop() == events.next_launch()

    events.preempt(grace_s=0)  # KillWait is long enough for this save.
    assert (saved := events.await_stop()) == events.next_launch()

    node = slurm.ask("squeue", "-ho%B", "-j", job)
    since = slurm.fail_node(node)
    if form:
        events.await_adoption(since)
    else:
        events.until(lambda: not events.job(), "the other node to requeue the job")
        slurm.repair_node(node)
        assert events.next_launch() >= saved

    slurm.ask("scontrol", "update", f"JobId={job}", "EndTime=now+300")  # SLURM sends its warning.
    last = events.await_stop()
    assert json.loads((run.folder / "summary.json").read_text())["exit_code"] == 138
    assert events.next_launch() == last
    slurm.ask("scancel", events.job())
    events.await_empty_queue()
    assert saved_step(run) == events.await_stop()


@pytest.mark.long
@both_forms(one_job_turn=2, two_jobs_turn=1)
def test_torchtitan_in_its_own_environment_ends_with_the_stock_jobs_weights_after_a_preemption(
    newer_slurm: SlurmCluster, make_run: MakeRun, shared: SharedRuns, form: tuple[str, ...]
) -> None:
    slurm = newer_slurm
    run = make_run(2)
    constant_titan.prepare(run, f"stop_grace_s = 100\n{ENVIRONMENT}")
    use_own_environment(run, form)
    events = Events(slurm, run)
    job = sbatch(slurm, run)
    events.next_launch()
    assert "whether the model fits" in (run.directory / f"slurm-{job}.out").read_text(), (
        "the trainer's checks ran"
    )

    events.preempt(grace_s=3000)
    last = events.await_stop()
    constant_titan.hurry(run)
    assert events.next_launch() == last
    events.await_empty_queue()
    constant_titan.check_against_stock(run, shared)
