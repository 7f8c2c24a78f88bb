"""The batch script that ``torchft-plus slurm`` prints, on real daemons. Each figure is printed; ``-s`` shows them."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path

import pytest
from cluster_run import PROGRAM, ROOT, ClusterRun, kill, read_events
from reference_experiment import Experiment
from slurm_cluster import CONTROLLER, SlurmCluster, why_no_slurm

from torchft_plus.config import RunFile
from torchft_plus.render.slurm import SlurmOptions, batch_script

# One xdist worker runs all tests that use network namespaces.
pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600), pytest.mark.xdist_group("network")]
SILENCE_S, SLACK_S = 2.5, 4.0
"""The heartbeat limit of these runs, and how much longer than its limit something may take on a busy machine."""
ENVIRONMENT = 'env = { GLOO_SOCKET_IFNAME = "eth0", SAVES = "1" }'
MakeRun = Callable[..., ClusterRun]


@pytest.fixture
def slurm(request: pytest.FixtureRequest) -> Iterator[SlurmCluster]:
    if reason := why_no_slurm():
        pytest.skip(reason)
    folder = Path(tempfile.mkdtemp(prefix="slurm"))  # The path of a socket must be short.
    cluster = SlurmCluster(folder, getattr(request, "param", 300))
    try:
        cluster.open()
        yield cluster
    finally:
        cluster.close()
        shutil.rmtree(folder)


def submit(slurm: SlurmCluster, run: ClusterRun, *options: str, starts: bool = True) -> str:
    (run.directory / "job.sh").write_text(
        run.tool("slurm", "run.toml", "--for-launcher=--partition=batch", *options)
    )
    job = slurm.ask(
        "sbatch", "--parsable", "job.sh", cwd=run.directory, env=run.environment | slurm.environment
    )
    if starts:
        follow(run, 1)
    return job


def follow(run: ClusterRun, link: int) -> None:
    """Each allocation of hosts has a folder of its own."""
    run.until(lambda: len(list(run.directory.glob("run/*/events"))) >= link, "a launcher")
    run.folder = max(run.directory.glob("run/[0-9]*"), key=lambda path: int(path.name))


def check(run: ClusterRun, what: str, since: float, back_s: float, limit_s: float, others: list[str]) -> None:
    gap_s = max(run.longest_gap_s(name, since) for name in others)
    print(f"{what}: the others' longest gap {gap_s:.3f} s, all train after {back_s:.2f} s")
    assert gap_s < limit_s + SLACK_S


def test_a_run_survives_losing_a_task_a_node_a_link_the_lighthouse_and_the_controller(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    run = make_run(2, f"spare_hosts = 2\nsrun_options = ['--job-name=named']\n{ENVIRONMENT}")
    submit(slurm, run)
    run.await_all()
    run.until(lambda: len(run.events("launcher", "host", state="up")) == 4, "the spares")
    assert slurm.ask("squeue", "--steps", "-ho%j", "-ptrain").split() == ["named"] * 4
    assert "AllocMem=20000" in slurm.ask("scontrol", "show", "node", "n1"), "all of the node's memory"
    assert slurm.ask("scontrol", "show", "step").count("mem=20000M") == 4, "and each agent's step has it"
    assert (run.folder / "logs" / "agent-n1.0.log").exists()

    since = kill(run.life("replica_1")["pids"])
    check(run, "a task killed", since, run.await_life("replica_1", since), 0, ["replica_0"])

    since = kill(run.events("launcher", "spawn", replica_id="lighthouse")[0]["pids"])
    run.until(lambda: len(run.events("lighthouse", "connected", since)) >= 2, "the next Lighthouse")
    check(run, "the Lighthouse killed", since, run.await_all(since) - since, 0, run.names)

    since = kill([slurm.daemons[CONTROLLER].pid, *run.life("replica_0")["pids"]])
    check(
        run, "a task killed without a controller", since, run.await_life("replica_0", since), 0, ["replica_1"]
    )
    since = time.time()
    slurm.start_controller()
    check(run, "the controller restarted", since, run.await_all(time.time()) - since, 0, run.names)

    since = slurm.kill_node(run.life("replica_1")["hosts"][0])
    check(run, "a node killed", since, run.await_life("replica_1", since), 0, ["replica_0"])

    old, since = run.life("replica_0"), time.time()
    slurm.network.unplug(old["hosts"][0])
    check(run, "a node cut off", since, run.await_life("replica_0", since), SILENCE_S, ["replica_1"])
    assert Path(f"/proc/{old['pids'][0]}").exists(), "its old task lives on"
    assert not any(event["certain"] for event in run.events("launcher", "host", state="lost"))
    assert not run.events("launcher", "exit", incarnation=old["incarnation"]), "out of reach is not dead"
    slurm.network.heal()
    run.until(lambda: not Path(f"/proc/{old['pids'][0]}").exists(), "the old task to be ended")
    run.await_all(time.time())

    summary = run.finish()
    assert [failure["healed"] for failure in summary["failures"]] == [True] * 4
    assert ["lost its host" in failure["what"] for failure in summary["failures"]] == [
        False,
        False,
        True,
        True,
    ]
    assert {host for name in run.names for host in run.life(name)["hosts"]} == {"n3", "n4"}


@pytest.mark.long
@pytest.mark.parametrize("slurm", [10], indirect=True)
def test_the_batch_node_dies_and_the_requeued_launcher_adopts_groups_of_two_nodes(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    run = make_run(2, f"ranks_per_replica = 2\nhosts_per_replica = 2\n{ENVIRONMENT}")
    run.environment["TORCHFT_PLUS_BIND"] = "eth0"
    job = submit(slurm, run)
    run.await_all()
    lives, since = (
        [run.life(name) for name in run.names],
        slurm.kill_node(slurm.ask("squeue", "-ho%B", "-j", job)),
    )
    on_host = run.folder / "hosts" / lives[0]["hosts"][0] / "events" / "replica_0.0.jsonl"
    run.until(lambda: read_events(on_host, "commit", since + 5), "steps without a launcher")
    assert json.loads(run.tool("report", str(run.folder), "--json"))["time"] > since + 5
    run.until(lambda: slurm.ask("squeue", "-ho%t", "-j", job) == "PD", "SLURM to requeue the job")
    slurm.ask("scontrol", "update", f"JobId={job}", "StartTime=now")  # Otherwise it waits for two minutes.
    run.until(lambda: run.events("launcher", "run", adopted=True), "the next launcher", 200)
    run.until(lambda: len(run.events("launcher", "host", since, state="up")) == 4, "all agents to reconnect")
    check(run, "the batch node killed", since, run.await_all(time.time()) - since, 0, run.names)
    assert [run.life(name) for name in run.names] == lives

    since = kill([run.events("replica_1.1", "start")[-1]["pid"]])
    check(run, "a rank on a second node killed", since, run.await_life("replica_1", since), 0, ["replica_0"])
    assert [failure["what"] for failure in run.finish()["failures"]] == ["replica_1.1 died (SIGKILL)"]


@pytest.mark.long
def test_the_end_of_the_allocation_leaves_a_checkpoint_and_the_next_job_resumes(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    run = make_run(2, ENVIRONMENT)
    job = submit(slurm, run, "--max-jobs", "2")
    run.await_all()
    first = run.folder
    slurm.ask("scancel", "--batch", "--signal=USR1", job)  # This is what --signal=B:USR1 sends.
    follow(run, 2)
    run.await_all()
    stopped = json.loads((first / "summary.json").read_text())
    assert (
        stopped["exit_code"] == 138 and run.events("replica_0.0", "commit")[0]["step"] == stopped["steps"] + 1
    )
    run.finish()
    run.until(lambda: not slurm.ask("squeue", "-h"), "no job to be left")


def outlive_time_limits(slurm: SlurmCluster, run: ClusterRun, limits: tuple[int, ...]) -> None:
    """Submit job.sh, and end a job at each of the steps ``limits``. The chain must reach step 20, and repeat none."""

    def steps() -> list[int]:
        trace = run.directory / "steps"
        return [int(word) for word in trace.read_text().split()] if trace.exists() else []

    slurm.ask("sbatch", "job.sh", cwd=run.directory, env=run.environment | slurm.environment)
    for link, step in enumerate(limits, 1):
        follow(run, link)
        run.until(lambda step=step: step in steps(), f"step {step}", 400)
        slurm.ask("scancel", "--batch", "--signal=USR1", slurm.ask("squeue", "-ho%A", "-pbatch", "-tR"))
        run.until(lambda: run.events("launcher", "stopping"), "the launcher to stop")
        (run.directory / f"stopping {step}").touch()
    follow(run, len(limits) + 1)
    run.until(lambda: not slurm.ask("squeue", "-h"), "no job to be left", 400)
    assert json.loads((run.folder / "summary.json").read_text())["exit_code"] == 0
    assert steps() == sorted(set(steps())) and steps()[-1] == 20


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_a_torchtitan_run_file_outlives_two_time_limits(slurm: SlurmCluster, make_run: MakeRun) -> None:
    import torch
    from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

    from torchft_plus.titan import assets

    def weights(name: str) -> dict[str, torch.Tensor]:
        dcp_to_torch_save(run.directory / name / "checkpoints/step-20", run.directory / f"{name}.pt")
        return torch.load(run.directory / f"{name}.pt")

    recipe, run = Path(__file__).with_name("unchanged_recipe.py"), make_run(2)
    run.environment["PYTHONPATH"] = os.pathsep.join(map(str, (ROOT, ROOT / "tests", recipe.parent)))
    assets.make(run.directory / "assets", count=200)
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2"]
    assert run.start("stock", [*torchrun, str(recipe)]).wait(600) == 0
    (run.directory / "run.toml").write_text(
        'run = "unchanged_recipe:small_llama"\n[fault_tolerance]\nenable = true\nbatch = "constant"\n'
        f'process_group = "gloo"\n[launch]\nreplicas = 2\nfolder = "run"\n{ENVIRONMENT}'
    )
    flags = ["--for-launcher=--partition=batch", "--max-jobs=3", "--no-check"]
    (run.directory / "job.sh").write_text(run.tool("slurm", "run.toml", *flags))
    outlive_time_limits(slurm, run, (8, 16))
    stock = weights("stock")
    assert any(name.endswith(".weight") for name in stock)
    torch.testing.assert_close(weights("ours"), stock, rtol=0, atol=1e-5)


@pytest.mark.long
def test_an_unchanged_trainer_outlives_two_time_limits(slurm: SlurmCluster, make_run: MakeRun) -> None:
    from safetensors.torch import load_file

    python, script = ROOT / ".venv-frameworks/bin/python", Path(__file__).with_name("unchanged_trainer.py")
    run = make_run(2)
    options = {"cwd": run.directory, "env": run.environment, "check": True, "timeout": 300}
    subprocess.run(
        [python, "-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2", script, "stock"],
        **options,
    )
    (run.directory / "run.toml").write_text(
        f'[launch]\nreplicas = 2\nfolder = "run"\npatch_trainers = true\ncommand = ["python", "{script}", "ours"]\n{ENVIRONMENT}'
    )
    with (run.directory / "job.sh").open("w") as job_script:
        flags = ["--for-launcher=--partition=batch", "--max-jobs=3"]
        subprocess.run(
            [python, "-m", "torchft_plus", "slurm", "run.toml", *flags], stdout=job_script, **options
        )
    outlive_time_limits(slurm, run, (7, 15))
    ours, stock = (load_file(run.directory / name / "model.safetensors") for name in ("ours", "stock"))
    assert max((ours[name] - stock[name]).abs().max() for name in stock) < 1e-5
    assert not list(run.directory.glob("run/autosave-*"))


def rehearse(slurm: SlurmCluster, run: ClusterRun, python: Path, *options: str) -> str:
    """Submit the rehearsal of run.toml as a batch job, and return its report."""
    with (run.directory / "job.sh").open("w") as script:
        flags = ["--for-launcher=--partition=batch", "--no-check", "--rehearse", *options]
        command = [python, "-m", "torchft_plus", "slurm", "run.toml", *flags]
        subprocess.run(
            command, stdout=script, cwd=run.directory, env=run.environment, check=True, timeout=300
        )
    slurm.ask("sbatch", "job.sh", cwd=run.directory, env=run.environment | slurm.environment)
    run.until(lambda: not slurm.ask("squeue", "-h"), "no job to be left", 1500)
    print(*(path.read_text() for path in run.directory.glob("slurm-*.out")))
    (report,) = (path.read_text() for path in run.directory.glob("run/*/rehearsal.txt"))
    assert report.count("  passed") == 4 and re.search(r"usual step .* \([\d.]+ x\)", report)
    return report


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_rehearsal_of_a_trainer_reports_a_slow_save(slurm: SlurmCluster, make_run: MakeRun) -> None:
    run, script = make_run(2), Path(__file__).with_name("slowly_saving_trainer.py")
    (run.directory / "run.toml").write_text(
        "[fault_tolerance]\nenable = true\nbusy_timeout_ms = 120_000\n"
        f'[launch]\nreplicas = 2\nfolder = "run"\npatch_trainers = true\ncommand = ["python", "{script}", "65"]\n{ENVIRONMENT}'
    )
    report = rehearse(slurm, run, ROOT / ".venv-frameworks/bin/python")
    assert re.search(r"Near a limit: writing a checkpoint took [\d.]+ s, so raise busy_timeout_ms", report)
    assert re.search(r"transformers +5\.", report)


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_rehearsal_of_torchtitan_passes(slurm: SlurmCluster, make_run: MakeRun) -> None:
    from torchft_plus.titan import assets

    run = make_run(2)
    run.environment["PYTHONPATH"] = os.pathsep.join(map(str, (ROOT, ROOT / "tests", Path(__file__).parent)))
    assets.make(run.directory / "assets", count=200)
    for step in (8, 16):  # The recipe would wait there for a time limit.
        (run.directory / f"stopping {step}").touch()
    (run.directory / "run.toml").write_text(
        'run = "unchanged_recipe:small_llama"\ntraining.steps = 100_000\n[fault_tolerance]\nenable = true\n'
        f'batch = "constant"\nprocess_group = "gloo"\n[launch]\nreplicas = 2\nfolder = "run"\n{ENVIRONMENT}'
    )
    assert "Passed:" in rehearse(slurm, run, Path(sys.executable))


@pytest.mark.long
def test_a_chain_survives_its_time_limit_in_the_queue_and_watches_the_nodes_own_limit(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    def queued() -> list[str]:
        return slurm.ask("squeue", "-ho%j", "-ptrain").split()

    def outcome(job: str) -> str:
        run.until(lambda: job not in slurm.ask("squeue", "-ho%A").split(), f"job {job} to end")
        return slurm.ask("scontrol", "show", "job", job).partition("ExitCode=")[2].split()[0]

    run = make_run(2, ENVIRONMENT)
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
    slurm.ask("scancel", job)
    run.until(lambda: not slurm.ask("squeue", "-h"), "scancel to end the chain")

    (run.directory / "run.toml").write_text(
        (run.directory / "run.toml").read_text().replace("stand_in.py", "missing.py")
    )
    job = slurm.ask(
        "sbatch", "--parsable", "job.sh", cwd=run.directory, env=run.environment | slurm.environment
    )
    assert outcome(job) == "2:0", "although no nodes can be had"


@pytest.mark.long
def test_scale_gets_and_returns_nodes_and_the_next_launcher_keeps_them(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    def nodes() -> int:
        return sum(map(int, slurm.ask("squeue", "-ho%D", "-ptrain").split()))

    def scale(count: int) -> None:
        words = [*PROGRAM, "scale", str(count), "--address", str(run.folder)]
        assert "scaling to" in slurm.ask(*words, env=run.environment, stdin=subprocess.DEVNULL)
        run.names = [f"replica_{index}" for index in range(count)]
        run.await_all(time.time())
        run.until(lambda: nodes() == count, f"{count} nodes")

    run = make_run(2, f"max_replicas = 4\n{ENVIRONMENT}")
    job = submit(slurm, run)
    run.await_all()
    assert nodes() == 2
    scale(4)
    scale(3)
    lives = [run.life(f"replica_{index}") for index in range(4)]
    lighthouse = run.events("launcher", "spawn", replica_id="lighthouse")[0]["pids"][0]
    since = kill([int(Path(f"/proc/{lighthouse}/stat").read_text().rpartition(")")[2].split()[1])])
    run.until(lambda: slurm.ask("squeue", "-ho%t", "-j", job) == "PD", "SLURM to requeue the job")
    # The node may still refuse the job's credentials in the second in which it has revoked the old ones.
    slurm.ask("scontrol", "update", f"JobId={job}", "StartTime=now+5")
    run.until(lambda: len(run.events("launcher", "host", since, state="up")) == 3, "the next launcher", 200)
    run.await_all(time.time())
    assert [run.life(f"replica_{index}") for index in range(4)] == lives and nodes() == 3
    assert run.finish()["failures"] == [] and not run.events("launcher", "host", state="lost")
    run.until(lambda: not slurm.ask("squeue", "-h"), "no job to be left")


def test_a_failed_query_is_not_taken_for_a_missing_allocation(make_run: MakeRun, tmp_path: Path) -> None:
    run = make_run(2)
    programs = {
        "squeue": "[ -e asked ] || { touch asked; exit 1; }; [[ $* = *%A ]] && echo 7",
        "python": "exit 4",
        **dict.fromkeys(("salloc", "scancel", "sleep"), ""),
    }
    for name, body in programs.items():
        (tmp_path / name).write_text(f"#!/bin/bash\necho {name} >> calls\n{body}\nexit 0\n")
        (tmp_path / name).chmod(0o755)
    options = SlurmOptions(10, 60, 1, [], [])
    script = batch_script(RunFile.load(tmp_path / "run.toml"), "run", "python", tmp_path, options)
    job = run.start("job", ["bash", "-c", script], SLURM_JOB_ID="6", PATH=f"{tmp_path}:{os.environ['PATH']}")
    assert job.wait(60) == 4
    assert (tmp_path / "calls").read_text().split() == [
        "squeue",
        "sleep",
        "squeue",
        "squeue",
        "python",
        "scancel",
    ]


@pytest.mark.long
def test_chaos_passes_within_an_allocation(slurm: SlurmCluster, make_run: MakeRun) -> None:
    run = make_run(2, ENVIRONMENT)
    chaos = [
        "chaos",
        "run.toml",
        "--launch.backend",
        "slurm",
        "--kinds",
        "kill_host,kill_group,cut,nan,full_disk",
    ]
    salloc = [*slurm.network.enter(CONTROLLER), "salloc", "--no-kill", "--nodes=3"]
    command = [*salloc, *PROGRAM, *chaos]
    assert run.start("chaos", command, **slurm.environment).wait(300) == 0


@pytest.mark.long
def test_workers_get_the_last_node_and_are_restarted_there(slurm: SlurmCluster, make_run: MakeRun) -> None:
    pool = '[[launch.workers]]\nname = "a"\ncommand = ["sleep", "600"]\nhosts = 1'
    run = make_run(2, f"spare_hosts = 1\n{ENVIRONMENT}\n{pool}")
    submit(slurm, run)
    run.await_all()
    run.until(lambda: run.events("launcher", "worker", state="running"), "the worker")
    kill([run.events("launcher", "worker", state="running", host="n4")[0]["pid"]])
    run.until(lambda: run.events("launcher", "worker", state="running", host="n4", life=2), "its restart")
    summary = run.finish()
    assert (summary["failures"], summary["workers"]) == ([], {"a_0": {"state": "stopped", "restarts": 1}})


def test_the_slurm_backend_is_refused_without_an_allocation(make_run: MakeRun) -> None:
    message = make_run(2).tool("run", "run.toml", "--launch.backend", "slurm", status=2)
    assert "there is no allocation" in message


@dataclass
class BatchJob:
    """The reference experiment's ``Cluster``."""

    slurm: SlurmCluster
    directory: Path
    job: str

    def run_folder(self) -> Path | None:
        return next(self.directory.glob("outputs/run/[0-9]*"), None)

    def lose_host(self, host: str) -> None:
        self.slurm.kill_node(host)

    def exit_status(self) -> int | None:
        shown = self.slurm.ask("scontrol", "show", "job", self.job)
        ended = re.search(r"JobState=(?:COMPLETED|FAILED).*? ExitCode=(\d+):(\d+)", shown, re.DOTALL)
        return int(ended[1]) or -int(ended[2]) if ended else None


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_the_reference_experiment(slurm: SlurmCluster, make_run: MakeRun) -> None:
    run = make_run(2)
    experiment = Experiment(run.directory, launch={"spare_hosts": 1})
    job = submit(slurm, run, starts=False)
    experiment.run(BatchJob(slurm, run.directory, job))
    assert [event["host"] for event in experiment.events("launcher", "moved")] == ["n3"]
    assert not slurm.ask("squeue", "--noheader", "--states=RUNNING,PENDING"), "the nodes are released"
