"""The Monarch backend and ``run_job`` under the real Monarch. These tests need root, for network namespaces."""

from __future__ import annotations

import contextlib
import json
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import constant_titan
import pytest
from cluster_run import ROOT, kill
from forked_run import ForkedRun
from guide_commands import blocks, commands
from guide_shell import HOSTS, Shell
from monarch_cluster import PYTHON, MonarchCluster
from slurm_cluster import CONTROLLER, SlurmCluster, running_cluster, why_no_slurm
from support.shared_runs import SharedRuns

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(1800)]
MakeRun = Callable[..., ForkedRun]
MakeCluster = Callable[[ForkedRun, int], MonarchCluster]
CUT_S = 100
"""Longer than Monarch's limits for a message, a reconnection and an orphaned process."""


@pytest.fixture
def make_cluster(make_run: MakeRun) -> Iterator[MakeCluster]:
    with contextlib.ExitStack() as clusters:

        def make(run: ForkedRun, count: int) -> MonarchCluster:
            cluster = clusters.enter_context(contextlib.closing(MonarchCluster(run, count)))
            cluster.start_workers()
            return cluster

        yield make


def await_hosts(run: ForkedRun, count: int, since: float = 0.0) -> None:
    run.until(lambda: len(run.events("launcher", "host", since, state="up")) >= count, "the hosts", 400)


@pytest.mark.long
@pytest.mark.turn(2)
def test_the_groups_outlive_the_controllers_link_and_two_controllers(
    make_run: MakeRun, make_cluster: MakeCluster
) -> None:
    run = make_run(2, "adopt = true\nspare_hosts = 1")
    cluster = make_cluster(run, 3)
    cluster.start_controller()
    await_hosts(run, 3)
    run.await_all()
    lives = [run.life(name) for name in run.names]
    cluster.await_no_starter()  # A call that is under way in the cut can make Monarch abort its client.

    cluster.network.unplug("head")
    time.sleep(CUT_S)
    healed = time.time()
    cluster.network.heal()
    run.await_all(time.time())
    assert run.await_all(healed - CUT_S / 5) < healed, "they trained until the end of the cut"

    since = kill([run.launcher.pid])
    run.launcher.wait(60)
    cluster.end_late_starters()
    cluster.start_controller()
    await_hosts(run, 3, since)
    run.await_all(time.time())
    assert [run.life(name) for name in run.names] == lives

    host = run.host_of("replica_0")
    kill([run.agent_of(host)], signal.SIGSTOP)
    log = run.folder / f"logs/agent-{host}.log"
    run.until(lambda: "already has an agent" in log.read_text(), "a second agent to give way")
    run.await_all(kill([run.agent_of(host)], signal.SIGCONT))

    # The new controller can use Monarch: the group moves to the spare, and its old host gets a new agent.
    since = kill([run.agent_of(run.host_of("replica_1"))])
    run.await_life("replica_1", since)
    await_hosts(run, 1, since)
    cluster.await_no_starter()  # Monarch does not always end a process whose controller was killed.

    # The third one cannot, because Monarch does not attach to a mesh with a dead worker.
    since = kill([run.launcher.pid])
    cluster.lose_host(run.life("replica_1")["hosts"][0])
    cluster.start_controller()
    run.await_life("replica_1", since)
    summary = run.finish()
    assert run.life("replica_0") == lives[0]
    assert (summary["total_losses"], [failure["healed"] for failure in summary["failures"]]) == (
        [],
        [True] * 2,
    )
    assert {event["step"] for event in run.events("replica_0.0", "commit")} == set(
        range(1, summary["steps"] + 1)
    )
    cluster.await_idle()


SEVERAL_RUNS = """
import os, time, monarch.actor, pytest
from torchft_plus import ConfigError

for wrong, message in [(["a", "b"], "expected a Monarch HostMesh"), (hosts.slice(hosts=0), "allocate more")]:
    with pytest.raises(ConfigError, match=message):
        run_job("run.toml", [address], hosts=wrong)
assert run_job("run.toml", [address, "--launch.host_python=./mute"], hosts=hosts).exit_code == 143
while not os.path.exists("continue"):
    time.sleep(0.1)

hook = monarch.actor.unhandled_fault_hook
words = [address, "--launch.folder=second", "--launch.replicas=1", '--launch.command=["sh", "-c", "exit 2"]']
assert run_job("run.toml", words, hosts=hosts).exit_code == 2
assert monarch.actor.unhandled_fault_hook is hook

hosts = attach_to_workers(ca="trust_all_connections", workers=workers)
with pytest.raises(ConfigError, match="attach to workers that are running"):
    run_job("run.toml", [address, "--launch.folder=third"], hosts=hosts)
"""


@pytest.mark.long
@pytest.mark.turn(0)
def test_a_script_keeps_its_mesh_after_refusals_a_stop_and_a_host_that_dies_while_it_starts(
    make_run: MakeRun, make_cluster: MakeCluster
) -> None:
    run = make_run(3, "zygote = false")
    mute = run.directory / "mute"  # In place of agents: two that never connect, and one that fails.
    mute.write_text(
        '#!/bin/sh\ncase "$*" in *host-2-0*) echo no such module; exit 1;; esac\ntouch started.$$\nexec sleep 2000\n'
    )
    mute.chmod(0o700)
    cluster = make_cluster(run, 3)
    cluster.start_controller(SEVERAL_RUNS)

    def await_loss(host: str) -> str:
        run.until(lambda: run.events("launcher", "host", host=host, state="lost"), f"the loss of {host}", 400)
        return run.events("launcher", "host", host=host, state="lost")[0]["reason"]

    assert await_loss("host-2-0") == "its agent exited with status 1 (no such module)"
    run.until(lambda: len(list(run.directory.glob("started.*"))) == 2, "the agents")
    cluster.lose_host("host-1-0")
    assert "Monarch cannot start its agent" in await_loss("host-1-0")
    run.launcher.terminate()
    cluster.await_idle()
    (run.directory / "continue").touch()
    assert run.launcher.wait(300) == 0
    run.launcher = None
    cluster.await_idle()


OTHER_JOBS = """
import monarch.actor, pytest
from pathlib import Path
from monarch.job import LocalJob, ProcessJob
from torchft_plus import ConfigError, run_job

hook = monarch.actor.unhandled_fault_hook
made = {}

def process_job(group):
    made.setdefault(group, []).append(ProcessJob({"any": 1}, env={"JOB_OF": str(group)}))
    return made[group][-1]

def applied():
    job = LocalJob()
    job.apply()
    return job

def run(hosts, *words):
    return run_job("run.toml", ["--launch.address=127.0.0.1", *words], hosts=hosts)

only = LocalJob()
for wrong, message in [
    (only, "a new job for each group"),
    (lambda: None, "returned a NoneType"),
    (lambda: 1 / 0, "raised ZeroDivisionError"),
    (lambda group, size: only, "needs 2 arguments"),
    (lambda: only, "same job twice"),
    (applied, "submitted already"),
    (lambda: ProcessJob({"a": 1, "b": 1}), "2 meshes"),
    (lambda group: ProcessJob({"a": 2}) if group else process_job(9), "a job of 2 hosts"),
]:
    with pytest.raises(ConfigError, match=message):
        run(wrong)
with pytest.raises(ConfigError, match="launch.adopt"):
    run(LocalJob, "--launch.adopt=true")
assert not made.pop(9)[0].active

fixed = ProcessJob({"all": 1})
words = ["--launch.replicas=1", '--launch.command=["sh", "-c", "exit 2"]']
assert run(fixed.state(cached_path=None).all, *words).exit_code == 2
fixed.kill()
assert monarch.actor.unhandled_fault_hook is hook

verdict = run(process_job, "--launch.folder=second", '--launch.command=["sleep", "2000"]')
assert verdict.exit_code == 130
assert {group: [job.active for job in jobs] for group, jobs in made.items()} == {0: [False], 1: [False, False]}
assert not Path(".monarch").exists()
"""


def processes_with(run: ForkedRun, variable: bytes) -> list[int]:
    found = []
    for pid in run.left():
        with contextlib.suppress(OSError):
            if variable in Path(f"/proc/{pid}/environ").read_bytes().split(b"\0"):
                found.append(pid)
    return found


@pytest.mark.long
@pytest.mark.turn(0)
def test_wrong_jobs_are_refused_and_a_job_of_any_kind_is_replaced(make_run: MakeRun) -> None:
    run = make_run(2, "zygote = false")
    (run.directory / "controller.py").write_text(OTHER_JOBS)
    run.launcher = run.start("launcher", [PYTHON, "controller.py"])
    run.folder = run.directory / "second"
    run.until(lambda: run.events("launcher", "spawn", replica_id="replica_1"), "the last run", 400)
    since = kill(processes_with(run, b"JOB_OF=1"))
    run.until(lambda: run.life("replica_1")["time"] > since, "the group's restart", 400)
    [gone] = run.events("launcher", "scheduler", phase="gone")
    assert (gone["hosts"], gone["reason"]) == (["host-1-0"], "its ProcessJob no longer runs")
    run.launcher.send_signal(signal.SIGINT)
    assert run.launcher.wait(300) == 0
    run.launcher = None
    run.until(lambda: not run.left(), "all its processes to end", 60)


EXAMPLE = str(ROOT / "configs/monarch_slurm.py")
ENVIRONMENT = 'env = { GLOO_SOCKET_IFNAME = "eth0" }'
ONE_JOB_FOR_ALL = """
import sys
from monarch.job import SlurmJob
from torchft_plus import run_job

hosts = SlurmJob(meshes={"all": 2}, python_exe=sys.executable).state().all
sys.exit(run_job(sys.argv[1], sys.argv[2:], hosts=hosts).exit_code)
"""


@pytest.fixture
def slurm(tmp_path: Path) -> Iterator[SlurmCluster]:
    """Monarch reads a format of ``squeue --json`` that Debian's SLURM lacks."""
    if reason := why_no_slurm(newer=True):
        pytest.skip(reason)
    with running_cluster(tmp_path, newer=True) as cluster:
        yield cluster


def start_script(slurm: SlurmCluster, run: ForkedRun, script: str = EXAMPLE) -> None:
    words = [PYTHON, script, "run.toml", f"--launch.address={CONTROLLER}"]
    run.launcher = run.start("launcher", [*slurm.as_user(), *words])


def jobs(slurm: SlurmCluster) -> dict[str, str]:
    """Return the ID of each job that runs or waits, by the part of its name that the script has chosen."""
    rows = slurm.ask("squeue", "--noheader", "--states=RUNNING,PENDING", "--format=%j %A").splitlines()
    found = {name.rpartition("_")[0]: number for name, number in map(str.split, rows)}
    assert len(found) == len(rows), rows
    return found


def node_of(run: ForkedRun, name: str) -> str:
    return run.events("launcher", "host", host=run.host_of(name), state="up")[-1]["node"]


def last_step(run: ForkedRun) -> int:
    return max(event["step"] for name in run.names for event in run.events(f"{name}.0", "commit"))


def saved_step(run: ForkedRun) -> int:
    import torch

    return torch.load(run.directory / "saved")["manager"]["step"]


@pytest.mark.xdist_group("slurm")
def test_torchtitan_loses_a_groups_job_and_ends_with_the_stock_jobs_weights(
    slurm: SlurmCluster, make_run: MakeRun, shared: SharedRuns
) -> None:
    run = make_run(2)
    constant_titan.prepare(run, ENVIRONMENT)
    start_script(slurm, run)
    run.until(lambda: run.events("replica_1.0", "commit", contributors=2), "a step of both groups", 900)
    first = jobs(slurm)
    node = node_of(run, "replica_1")
    steps = slurm.ask("squeue", "--steps", "--noheader", "--format=%j").split()
    assert {"agent-host-0-0", "agent-host-1-0"} <= set(steps), "they would get SIGTERM and the time to save"

    (run.directory / "crawl").touch()
    since = slurm.fail_node(node)
    run.until(lambda: run.life("replica_1")["time"] > since, "the group's restart", 600)
    (run.directory / "crawl").unlink()
    run.until(lambda: run.events("replica_1.0", "commit", since, contributors=2), "the group's return", 600)
    second = jobs(slurm)
    assert (second["group0"] == first["group0"], second["group1"] == first["group1"]) == (True, False)
    assert node_of(run, "replica_1") != node
    constant_titan.hurry(run)
    assert run.launcher.wait(600) == 0
    run.launcher = None
    assert not jobs(slurm)

    summary = constant_titan.check_against_stock(run, shared)
    assert [(one["replica_id"], one["healed"]) for one in summary["failures"]] == [("replica_1", True)]
    gone = run.events("launcher", "scheduler", phase="gone")[0]
    assert (gone["nodes"], gone["reason"].split()[:2]) == ([node], ["job", first["group1"]])
    assert run.events("replica_0.0", "commit", since, contributors=1), "the survivor trained the whole batch"
    assert run.events("replica_1.0", "fetched", since), "its state came from the survivor"


@pytest.mark.long
@pytest.mark.xdist_group("slurm")
@pytest.mark.turn(2)
def test_a_new_job_may_have_the_old_node_and_the_last_cancelled_job_saves(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    slurm.ask("scontrol", "update", "NodeName=n[3-4]", "State=DRAIN", "Reason=repair")
    run = make_run(2, f'address = "{CONTROLLER}"\n{ENVIRONMENT}')
    [script] = blocks(HOSTS, "Monarch", "python")
    (run.directory / "launch.py").write_text(script.replace("gpus_per_node=8", "gpus_per_node=2"))
    shell = Shell(run, slurm.as_user())
    shell.define(f"PATH={Path(PYTHON).parent}:$PATH")
    [command] = commands(HOSTS, "Monarch")
    run.launcher = shell.start("launcher", command)
    run.await_all()
    node = node_of(run, "replica_1")
    since = time.time()
    slurm.ask_as_user("scancel", jobs(slurm)["group1"])
    run.await_life("replica_1", since)
    assert node_of(run, "replica_1") == node

    slurm.ask_as_user("scancel", "--me")
    assert run.launcher.wait(300) != 0
    assert saved_step(run) == last_step(run)
    assert not jobs(slurm)


@pytest.mark.long
@pytest.mark.xdist_group("slurm")
@pytest.mark.turn(2)
def test_one_job_for_all_groups_gets_a_warning_and_saves_when_it_is_cancelled(
    slurm: SlurmCluster, make_run: MakeRun
) -> None:
    run = make_run(2, ENVIRONMENT)
    (run.directory / "controller.py").write_text(ONE_JOB_FOR_ALL)
    start_script(slurm, run, "controller.py")
    run.await_all()
    assert "ends all 2 hosts of the mesh" in (run.directory / "launcher.out").read_text()
    slurm.ask_as_user("scancel", "--me")
    assert run.launcher.wait(300) != 0
    assert saved_step(run) == last_step(run)
    assert "was cancelled" in json.loads((run.folder / "summary.json").read_text())["reason"]
