"""The batch script that ``torchft-plus slurm`` prints, on real daemons."""

from __future__ import annotations

import json
import re
import shlex
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from cluster_run import PROGRAM, ClusterRun, kill, read_events
from forked_run import ForkedRun
from guide_commands import blocks, commands
from guide_shell import CLUSTERS, SLURM, Shell
from reference_experiment import Experiment
from slurm_cluster import CONTROLLER, SlurmCluster, running_cluster, why_no_slurm

# One xdist worker runs a suite's tests on SLURM, because several clusters at once starve each other.
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600), pytest.mark.xdist_group("slurm")]
ENVIRONMENT = 'env = { GLOO_SOCKET_IFNAME = "eth0" }'
TWO_JOBS = ("--for-launcher=--partition=batch",)
MakeRun = Callable[..., ForkedRun]


@pytest.fixture
def slurm(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[SlurmCluster]:
    """The user's home is the folder of ``make_run``. An indirect parameter holds options of ``SlurmCluster``."""
    yield from _cluster(tmp_path, **getattr(request, "param", {}))


@pytest.fixture
def newer_slurm(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[SlurmCluster]:
    """Like ``slurm``, with the version in .venv-slurm."""
    yield from _cluster(tmp_path, newer=True, **getattr(request, "param", {}))


def _cluster(home: Path, *, newer: bool = False, **options: object) -> Iterator[SlurmCluster]:
    if reason := why_no_slurm(newer=newer):
        pytest.skip(reason)
    with running_cluster(home, newer=newer, **options) as cluster:
        yield cluster


def tool(slurm: SlurmCluster, run: ClusterRun, *words: str) -> str:
    """Run a torchft-plus command as the user, and return its standard output."""
    return slurm.ask_as_user(*PROGRAM, *words, cwd=run.directory, env=run.environment)


def sbatch(slurm: SlurmCluster, run: ClusterRun, script: str = "job.sh") -> str:
    return slurm.ask_as_user("sbatch", "--parsable", script, cwd=run.directory, env=run.environment)


def submit(
    slurm: SlurmCluster, run: ClusterRun, *options: str, form: tuple[str, ...] = TWO_JOBS, starts: bool = True
) -> str:
    (run.directory / "job.sh").write_text(tool(slurm, run, "slurm", "run.toml", *form, *options) + "\n")
    job = sbatch(slurm, run)
    if starts:
        follow(run, 1)
    return job


def follow(run: ClusterRun, link: int) -> None:
    """Each allocation of hosts has a folder of its own."""
    run.until(lambda: len(list(run.directory.glob("run/*/events"))) >= link, "a launcher")
    run.folder = max(run.directory.glob("run/[0-9]*"), key=lambda path: [*map(int, path.name.split("-"))])


@pytest.mark.long
@pytest.mark.turn(1)
def test_a_run_survives_losing_the_lighthouse_the_controller_a_worker_and_a_link(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    pool = '[[launch.workers]]\nname = "a"\ncommand = ["sleep", "600"]\nhosts = 1'
    run = make_run(
        2,
        f"spare_hosts = 1\nevicted_timeout_s = 20\nsrun_options = ['--job-name=named']\n{ENVIRONMENT}\n{pool}",
    )
    submit(slurm, run)
    run.await_all()
    run.until(lambda: len(run.events("launcher", "host", state="up")) == 4, "all hosts")
    assert sorted(slurm.ask("squeue", "--steps", "-ho%j", "-ptrain").split()) == ["guard"] * 2 + ["named"] * 4
    assert "AllocMem=20000" in slurm.ask("scontrol", "show", "node", "n1"), "all of the node's memory"
    assert slurm.ask("scontrol", "show", "step").count("mem=20000M") == 6, "and each step has it"
    assert (run.folder / "logs" / "agent-n1.0.log").exists()

    since = kill(run.events("launcher", "spawn", replica_id="lighthouse")[0]["pids"])
    run.until(lambda: len(run.events("lighthouse", "connected", since)) >= 2, "the next Lighthouse")

    run.until(lambda: run.events("launcher", "worker", state="running"), "the worker")
    worker = run.events("launcher", "worker", state="running", host="n4")[0]["pid"]
    since = kill([slurm.daemons[CONTROLLER].pid, *run.life("replica_0")["pids"], worker])
    run.await_life("replica_0", since)
    run.until(lambda: run.events("launcher", "worker", state="running", host="n4", life=2), "its restart")
    slurm.start_controller()

    old, since = run.life("replica_0"), time.time()
    slurm.network.unplug(old["hosts"][0])
    run.await_life("replica_0", since)
    assert run.life("replica_0")["hosts"] == ["n3"]
    assert Path(f"/proc/{old['pids'][0]}").exists(), "its old task lives on"
    assert not any(event["certain"] for event in run.events("launcher", "host", state="lost"))
    assert not run.events("launcher", "exit", incarnation=old["incarnation"]), "out of reach is not dead"
    slurm.network.heal()
    run.until(lambda: not Path(f"/proc/{old['pids'][0]}").exists(), "the old task to be ended")

    summary = run.finish()
    assert [(one["replica_id"], one["healed"]) for one in summary["failures"]] == [("replica_0", True)] * 2
    assert summary["workers"] == {"a_0": {"state": "stopped", "restarts": 1}}


# The count of a partition's nodes is private by default.
@pytest.mark.parametrize("slurm", [{"settings": {"PrivateData": "jobs"}}], ids=["hidden"], indirect=True)
@pytest.mark.long
@pytest.mark.turn(0)
def test_two_jobs_are_refused_if_the_partition_can_never_grant_them(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    run = make_run(4)
    slurm.ask("scontrol", "update", "PartitionName=train", "MaxTime=300")
    cases = [
        ((), {"form": ("--two-jobs",)}, "use one job"),
        (("--launch.replicas=5",), {}, "grants at most 4"),
        (("--minutes=400",), {}, "lower --minutes"),
    ]
    for flags, named, text in cases:  # One at a time, because a second job of a running run ends at once.
        job = submit(slurm, run, "--no-check", *flags, starts=False, **named)
        run.until(lambda: not slurm.ask("squeue", "-h"), "no job to be left", 400)
        assert text in (run.directory / f"slurm-{job}.out").read_text()


@pytest.mark.long
@pytest.mark.timeout(2400)
@pytest.mark.turn(0)
def test_the_guides_commands_rehearse_stop_and_resume_torchtitan(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    def await_end(job: str) -> str:
        """Return the job's exit status and signal."""
        run.until(lambda: job not in shell.do("squeue --me --all -ho%A").split(), f"job {job} to end", 600)
        return slurm.ask("scontrol", "show", "job", job).partition("ExitCode=")[2].split()[0]

    def await_training(job: str) -> None:
        run.folder = run.directory / "outputs/my-run" / job
        run.await_all()

    def saved_step(job: str) -> str:
        output = (run.directory / f"slurm-{job}.out").read_text()
        return re.findall(r"The checkpoint of step (\d+) is on disk, so no step is lost", output)[-1]

    run = make_run(3)
    [run_file] = blocks(CLUSTERS, "Describe the job", "toml")
    (run.directory / "run.toml").write_text(run_file)
    shell = Shell(run, slurm.as_user())
    make_assets, check = commands(CLUSTERS, "Describe the job")
    shell.do(make_assets)
    assert "my_run.toml is good" in shell.do(check)

    rehearse, queue_run = commands("README.md", "Train with TorchTitan")
    in_readme = [shlex.split(command, comments=True) for command in (rehearse, queue_run)]
    assert [shlex.split(command) for command in commands(SLURM, "Submit a run")] == in_readme
    shell.do(rehearse)
    job = shell.do(queue_run).removeprefix("Submitted batch job ")
    shell.define(f"job={job}")
    assert slurm.ask("squeue", "-ho%T", "-j", job) == "PENDING"

    trial = shell.value("trial")
    follow_rehearsal, read_report = commands(SLURM, "Follow the rehearsal")
    shell.watch(follow_rehearsal, "first quorum")
    assert await_end(trial) == "0:0"
    report = shell.do(read_report)
    assert report.splitlines()[-1].startswith("Passed") and report.count("  passed") == 6, report
    assert re.search(r"usual step .* \([\d.]+ x\)", report), "the stock job has run on these hosts"

    follow_run, top = commands(SLURM, "Monitor the run")
    rehearsed = re.search(r"(\d+) of \d+ steps committed", (run.directory / f"slurm-{trial}.out").read_text())
    assert shell.watch(follow_run, r"resuming from step (\d+)\D")[1] == rehearsed[1]
    await_training(job)
    shell.watch(top, r"running, step \d+")
    assert list(run.folder.glob("hosts/*/logs/replica_0.0.log"))

    stop, resume, follow_resumed, terminate = commands(SLURM, "Stop and resume")
    shell.do(stop)
    assert await_end(job) == "10:0"
    shell.do(resume)
    assert shell.watch(follow_resumed, r"resuming from step (\d+)\D")[1] == saved_step(job)
    job = shell.value("job")
    await_training(job)
    shell.do(terminate)
    assert await_end(job) == "143:0"
    assert int(saved_step(job)) == run.events("replica_0.0", "commit")[-1]["step"]


@pytest.mark.long
@pytest.mark.turn(0)
def test_the_launcher_runs_in_an_allocation(slurm: SlurmCluster, make_run: MakeRun) -> None:
    run = make_run(2, f"zygote = false\n{ENVIRONMENT}")
    [command] = commands(SLURM, "Use an existing allocation")
    run.launcher = Shell(run, slurm.as_user()).start("launcher", command)
    run.await_all()
    run.until(lambda: len(run.events("launcher", "host", state="up")) == 4, "the two spares")
    run.finish()
    run.until(lambda: not slurm.ask("squeue", "-h"), "the allocation to end")


@pytest.mark.long
@pytest.mark.turn(0)
def test_a_chain_survives_its_time_limit_in_the_queue_and_watches_the_nodes_own_limit(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    def queued() -> list[str]:
        return slurm.ask("squeue", "-ho%j", "-ptrain").split()

    def outcome(job: str) -> str:
        run.until(lambda: job not in slurm.ask("squeue", "-ho%A").split(), f"job {job} to end")
        return slurm.ask("scontrol", "show", "job", job).partition("ExitCode=")[2].split()[0]

    run = make_run(1, ENVIRONMENT)
    slurm.ask("scontrol", "update", "PartitionName=train", "State=DOWN")
    job = submit(slurm, run, "--for-hosts=--time=5", "--warning-s", "295", starts=False)
    run.until(queued, "the request for nodes")
    slurm.ask("scancel", "--batch", "--signal=USR1", job)
    assert (
        outcome(job) == "0:0" and "submits itself again" in (run.directory / f"slurm-{job}.out").read_text()
    )
    run.until(lambda: queued() and queued() != [f"run-hosts-{job}"], "the next request")
    (name,) = queued()
    slurm.ask("scontrol", "update", "PartitionName=train", "State=UP")
    assert outcome(name.rpartition("-")[2]) == "138:0", "five seconds after it got the nodes"
    run.until(lambda: not slurm.ask("squeue", "-h"), "no job to be left")

    slurm.ask("scontrol", "update", "PartitionName=train", "State=DOWN")
    job = submit(slurm, run, starts=False)
    run.until(queued, "the request for nodes")
    slurm.ask_as_user("scancel", job)
    run.until(lambda: not slurm.ask("squeue", "-h"), "scancel to end the chain")

    run.edit("stand_in.py", "missing.py")
    job = sbatch(slurm, run)
    assert outcome(job) == "2:0", "although no nodes can be had"


@pytest.mark.long
@pytest.mark.parametrize("slurm", [{"timeout_s": 10}], indirect=True)
@pytest.mark.turn(1)
def test_scale_gets_and_returns_nodes_and_the_launcher_keeps_them_after_the_batch_node_has_died(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    def nodes() -> int:
        return sum(map(int, slurm.ask("squeue", "-ho%D", "-ptrain").split()))

    def scale(count: int) -> None:
        assert "scaling to" in tool(slurm, run, "scale", str(count), "--address", str(run.folder))
        run.names = [f"replica_{index}" for index in range(count)]
        run.await_all(time.time())
        run.until(lambda: nodes() == count, f"{count} nodes")

    run = make_run(1, f"max_replicas = 3\n{ENVIRONMENT}")
    run.environment["TORCHFT_PLUS_BIND"] = "eth0"
    job = submit(slurm, run)
    run.await_all()
    assert nodes() == 1
    scale(3)
    scale(2)
    lives = [run.life(f"replica_{index}") for index in range(3)]

    since = slurm.kill_node(slurm.ask("squeue", "-ho%B", "-j", job))
    on_host = run.folder / "hosts" / run.host_of("replica_0") / "events" / "replica_0.0.jsonl"
    run.until(lambda: read_events(on_host, "commit", since + 5), "steps without a launcher")
    assert json.loads(tool(slurm, run, "report", str(run.folder), "--json"))["time"] > since + 5
    run.until(lambda: slurm.ask("squeue", "-ho%t", "-j", job) == "PD", "SLURM to requeue the job")
    slurm.start_requeued(job)
    run.until(lambda: len(run.events("launcher", "host", since, state="up")) == 2, "the next launcher", 200)
    run.await_all(time.time())
    assert [run.life(f"replica_{index}") for index in range(3)] == lives and nodes() == 2
    assert run.finish()["failures"] == [] and not run.events("launcher", "host", state="lost")
    run.until(lambda: not slurm.ask("squeue", "-h"), "no job to be left")


def test_the_slurm_backend_is_refused_without_an_allocation(make_run: MakeRun) -> None:
    message = make_run(2).tool("run", "run.toml", "--launch.backend", "slurm", status=2)
    assert "there is no allocation" in message


@dataclass
class BatchJob:
    """The reference experiment's ``Cluster``."""

    slurm: SlurmCluster
    directory: Path
    job: str
    lost: str = ""

    def run_folder(self) -> Path | None:
        return next(self.directory.glob("outputs/run/[0-9]*"), None)

    def lose_host(self, host: str) -> None:
        self.lost = host
        self.slurm.kill_node(host)

    def exit_status(self) -> int | None:
        shown = self.slurm.ask("scontrol", "show", "job", self.job)
        if "JobState=COMPLETING" in shown and self.lost:  # SLURM would wait five minutes for that node.
            self.slurm.ask("scontrol", "update", f"NodeName={self.lost}", "State=DOWN", "Reason=lost")
        ended = re.search(r"JobState=(?:COMPLETED|FAILED).*? ExitCode=(\d+):(\d+)", shown, re.DOTALL)
        return int(ended[1]) or -int(ended[2]) if ended else None


@pytest.mark.timeout(1800)
def test_the_reference_experiment(slurm: SlurmCluster, make_run: MakeRun) -> None:
    run = make_run(2)
    experiment = Experiment(run.directory, launch={"spare_hosts": 1})
    job = submit(slurm, run, "--no-check", form=(), starts=False)
    experiment.run(BatchJob(slurm, run.directory, job))
    assert [event["host"] for event in experiment.events("launcher", "moved")] == ["n3"]
    assert not slurm.ask("squeue", "--noheader", "--states=RUNNING,PENDING"), "the nodes are released"
