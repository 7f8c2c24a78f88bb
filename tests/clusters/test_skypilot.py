"""What ``torchft-plus skypilot`` prints: in SkyPilot's parser, under the real SkyPilot, and under a stand-in's recoveries."""

from __future__ import annotations

import contextlib
import json
import shlex
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import yaml
from cluster_run import TOKEN, ClusterRun, kill, read_events
from guide_commands import commands
from guide_shell import HOSTS
from job_group import MACHINES, JobGroup
from netns import Network
from offline_skypilot import SkyPilotOnSlurm, make_home
from reference_experiment import SLURM
from slurm_cluster import kill_host
from support import netfs

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("slurm"),
]
PARSE = """
import json
from sky.utils import dag_utils
assert dag_utils.is_job_group_yaml("job.yaml")
group = dag_utils.load_job_group_from_yaml("job.yaml", secrets_overrides=[("TORCHFT_PLUS_TOKEN", "a")])
tasks = []
for task in group.tasks:
    task.validate()
    [wanted] = task.resources
    tasks.append({
        "wanted": [task.num_nodes, wanted.accelerators, wanted.network_tier and wanted.network_tier.value, wanted.use_spot],
        "recovers": wanted.job_recovery["recover_on_exit_codes"],
        "secrets": list(task.secrets),
        "texts": [task.name, wanted.hooks, task.setup, task.run],
    })
print(json.dumps([group.primary_tasks, group.inter_connection_enabled(), tasks]))
"""


def render(run: ClusterRun, *options: str) -> list[dict]:
    command = [sys.executable, "-m", "torchft_plus", "skypilot", "run.toml", "--no-check", *options]
    text = subprocess.check_output(command, cwd=run.directory, env=run.environment, text=True, timeout=240)
    (run.directory / "job.yaml").write_text(text)
    return list(yaml.safe_load_all(text))


def test_skypilots_parser_reads_the_job_group_of_the_reference_file(make_run, tmp_path):
    run = make_run(2)
    shutil.copy(SLURM, run.directory / "run.toml")
    (run.directory / "spot.yaml").write_text("host: {resources: {use_spot: true}}")
    options = ("--accelerator=MI300X", "--network-tier=best", "--patch=spot.yaml", "--launch.folder=/bucket")
    _, *printed = render(run, *options)
    command = ["unshare", "--net", "python", "-c", PARSE]
    output = subprocess.check_output(
        command, cwd=run.directory, env=make_home(tmp_path / "home"), timeout=300
    )
    primary, needs_names, tasks = json.loads(output.splitlines()[-1])
    assert (primary, needs_names) == (["launcher"], False)
    assert [task["texts"] for task in tasks] == [
        [task["name"], task["config"]["hooks"], task["setup"], task["run"]] for task in printed
    ]
    assert all(task["secrets"] == ["TORCHFT_PLUS_TOKEN"] and 75 in task["recovers"] for task in tasks)
    launcher, *groups = tasks
    assert (launcher["wanted"], launcher["recovers"]) == ([1, None, None, False], [75])
    assert [group["wanted"] for group in groups] == [[1, {"MI300X": 8}, "best", True]] * 16
    subprocess.run(["bash", "-n"], input=printed[0]["setup"], text=True, check=True, timeout=60)


@contextlib.contextmanager
def skypilot_on_slurm(shared: Path, *clusters: str) -> Iterator[SkyPilotOnSlurm]:
    with (
        tempfile.TemporaryDirectory(prefix="sky") as folder,  # The path of a socket must be short.
        contextlib.closing(SkyPilotOnSlurm(Path(folder), shared, clusters)) as cluster,
    ):
        try:
            cluster.open()
            yield cluster
        finally:
            for log in Path(folder).glob("home/**/sky_logs/**/*.log"):
                print(f"== {log}\n{log.read_text(errors='replace')[-3000:]}")


def offline_setup(run: ClusterRun) -> str:
    """Return the option that replaces the default setup, which needs the internet."""
    activate = f"export PATH={Path(sys.executable).parent}:$PATH PYTHONPATH={run.environment['PYTHONPATH']}"
    activate += f" TORCHFT_PLUS_MARK={run.mark}; cd {run.directory}"
    setup = f"mkdir -p ~/.torchft-plus-venv/bin; echo '{activate}' > ~/.torchft-plus-venv/bin/activate"
    return f"--setup={shlex.quote(setup)}"


def await_folder(run: ClusterRun, parent: Path) -> None:
    run.until(lambda: list(parent.glob("*/events/replica_0.0.jsonl")), "the ranks", 1200)
    [run.folder] = (path.parent for path in parent.glob("*/events"))


@pytest.mark.turn(0)
def test_sky_jobs_launch_recovers_a_lost_task_while_the_other_group_trains(make_run, tmp_path):
    run = make_run(2)
    run.edit('folder = "run"', f'folder = "{tmp_path}/runs"')
    with skypilot_on_slurm(tmp_path, "launcher-1", "group-0-1", "group-1-1") as skypilot:
        shell = skypilot.shell(run)
        print_job, make_token, launch = commands(HOSTS, "SkyPilot")
        (tmp_path / "sky.yaml").write_text("all: {resources: {infra: slurm}}")
        shell.do(f"{print_job} {offline_setup(run)}")
        shell.do(make_token)
        sky = shell.start("sky", launch, answer="y\n")
        run.launcher = sky
        await_folder(run, tmp_path / "runs")
        run.await_all()
        [node] = skypilot.ask("squeue", "-ho%N", "--name=group-1-1-0123abcd").split()
        since = skypilot.fail_node(node)
        run.await_all(since, ["replica_0"])

        def is_recovered() -> bool:
            skypilot.install_uv("group-1-1")
            return run.life("replica_1")["time"] > since

        run.until(is_recovered, "SkyPilot to recover the task", 1200)
        run.await_life("replica_1", since)
        assert run.life("replica_0")["life"] == 1
        run.order_end()
        assert sky.wait(600) == 0
        assert [failure["healed"] for failure in run.finish()["failures"]] == [True]


@pytest.mark.turn(1)
def test_sky_launch_trains_a_single_task_and_restarts_a_killed_agent(make_run, tmp_path):
    run = make_run(2)
    with skypilot_on_slurm(tmp_path, "demo") as skypilot:
        shell = skypilot.shell(run)
        shell.do(f"torchft-plus skypilot my_run.toml --single-task {offline_setup(run)} > task.yaml")
        shell.do(f"export TORCHFT_PLUS_TOKEN={TOKEN}")
        sky = shell.start("sky", "sky launch -y -c demo task.yaml --secret TORCHFT_PLUS_TOKEN")
        await_folder(run, tmp_path / "run")
        run.await_all()
        assert len({run.events(f"{name}.0", "start")[0]["hosts"][0] for name in run.names}) == 2
        [agent] = run.events("launcher", "host", host="host-1-0", state="up")
        run.await_life("replica_1", kill([agent["pid"]]))
        run.order_end()
        assert sky.wait(600) == 0
        assert [failure["healed"] for failure in run.finish()["failures"]] == [True]
        shell.do("sky logs demo 1")  # It fails if the job has failed.
        shell.do("sky down -y demo")
        run.until(lambda: not skypilot.ask("squeue", "--noheader"), "the nodes to be released")


@pytest.fixture
def network():
    with contextlib.closing(Network(MACHINES)) as made:
        yield made
        for machine in MACHINES:
            kill_host(machine)


@pytest.fixture
def bucket(tmp_path):
    with netfs.serving(tmp_path / "bucket") as server:
        yield server
        for machine in MACHINES:
            kill_host(machine)


def on_bucket(run: ClusterRun, network: Network, bucket: netfs.Server) -> JobGroup:
    job = JobGroup(run, render(run, f"--launch.folder={bucket.folder}"), network, bucket)
    await_folder(run, bucket.folder)
    run.await_all()
    return job


def steps_of(run: ClusterRun) -> list[int]:
    return [event["step"] for name in run.names for event in run.events(f"{name}.0", "commit")]


@netfs.needs_fuse
@pytest.mark.turn(2)
def test_the_survivors_train_through_a_lost_group_a_lost_launcher_and_a_notice(network, bucket, make_run):
    run = make_run(2)
    job = on_bucket(run, network, bucket)
    since = job.lose("group-1")
    run.await_all(since, ["replica_0"])
    job.start("group-1")
    run.await_life("replica_1", since)

    since = job.lose("launcher")
    job.start("launcher")
    job.until(lambda: run.events("launcher", "run", adopted=True), "the next launcher")
    run.await_all(time.time())
    assert [run.life(name)["life"] for name in run.names] == [1, 2]

    since = time.time()
    job.preempt("group-0")
    run.await_life("replica_0", since)
    run.order_end()
    assert job.end() == 0
    assert all((job.home(name) / "uploaded").exists() for name in job.machines)
    summary = json.loads((run.folder / "summary.json").read_text())
    assert (summary["lost_steps"], summary["total_losses"], summary["digests"]["unequal"]) == ([], [], 0)
    assert [failure["replica_id"] for failure in summary["failures"]][:1] == ["replica_1"]
    assert set(steps_of(run)) == set(range(1, summary["steps"] + 1)), "no event was lost with the launcher"
    log = run.folder / "hosts/host-1-0/events/replica_1.0.jsonl"
    assert read_events(log, "commit")[-1]["step"] == summary["steps"]


@netfs.needs_fuse
@pytest.mark.turn(1)
def test_a_preemption_and_status_75_save_and_continue_but_a_stop_is_final(network, bucket, make_run):
    run = make_run(2, fault_tolerance="min_replica_size = 2\nbusy_timeout_ms = 60000", timeout_ms=30_000)
    job = on_bucket(run, network, bucket)
    first = run.folder

    def await_attempt(number: int) -> None:
        last_step = max(steps_of(run))
        run.folder = first.with_name(f"{first.name}.{number}")
        job.until(lambda: steps_of(run), f"attempt {number}")
        assert min(steps_of(run)) == last_step + 1

    job.preempt("launcher", "group-0", "group-1")
    await_attempt(2)

    network.cut(job.machines["group-0"], [job.machines["group-1"]])
    job.until(lambda: job.statuses.count(("launcher", 75)) == 2, "status 75")
    network.heal()
    assert json.loads((run.folder / "summary.json").read_text())["exit_code"] == 75
    await_attempt(3)

    stop = [
        *network.enter(job.machines["launcher"]),
        sys.executable,
        "-m",
        "torchft_plus",
        "stop",
        run.folder,
    ]
    assert run.start("stop", [*stop, "--yes"], TORCHFT_PLUS_TOKEN=TOKEN).wait(120) == 0
    run.until((run.folder / "summary.json").exists, "the verdict")
    job.lose("launcher")  # SkyPilot has not seen its status, and recovers it.
    job.start("launcher")
    assert job.end() == 1
    assert not first.with_name(f"{first.name}.4").exists()
    assert all((job.home(name) / "uploaded").exists() for name in job.machines)


@pytest.mark.turn(2)
def test_without_a_shared_folder_the_groups_save_for_the_next_launcher(network, make_run):
    run = make_run(1, '[[launch.workers]]\nname = "a"\ncommand = ["sleep", "600"]\nhosts = 1')
    job = JobGroup(run, render(run), network)
    await_folder(run, job.home("launcher") / "run")
    run.await_all()
    last_step = max(steps_of(run))
    job.lose("launcher")
    job.start("launcher")
    await_folder(run, job.home("launcher") / "run")
    run.await_all()
    assert min(steps_of(run)) > last_step
    run.until(lambda: run.events("launcher", "worker", state="running", host="host-a-0"), "the worker")
    kill([run.agent_of("host-a-0")])
    run.until(lambda: run.events("launcher", "worker", state="running", life=2), "its restart")
    run.order_end()
    status = job.end()
    summary = json.loads((run.folder / "summary.json").read_text())
    assert (status, summary["failures"], summary["total_losses"]) == (0, [], [])
    [log] = job.home("group-0").glob("run/*/hosts/host-0-0/events/replica_0.0.jsonl")
    assert [event["step"] for event in read_events(log, "commit")] == list(range(1, summary["steps"] + 1))
