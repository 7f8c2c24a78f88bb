"""The task that ``torchft-plus skypilot`` prints: in SkyPilot's parser, under ``sky launch``, and through a recovery."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import yaml
from cluster_run import TOKEN, ClusterRun, kill
from guide_commands import commands
from guide_shell import HOSTS
from netns import Network
from offline_skypilot import CLUSTER, SkyPilotOnSlurm, make_home
from reference_experiment import SLURM
from slurm_cluster import kill_host

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("slurm"),
]
TASK_ID = "sky-managed-2026-01-01-00-00-00-000000_run_1-0"
MACHINES = ("n1", "n2")
PARSE = """
import json, sky, yaml
task = sky.Task.from_yaml_config(yaml.safe_load(open("task.yaml")), secrets_overrides=[("TORCHFT_PLUS_TOKEN", "a")])
task.validate()
[wanted] = task.resources
print(json.dumps([task.num_nodes, wanted.accelerators, wanted.network_tier.value, list(task.secrets), task.setup, task.run]))
"""


def render(run: ClusterRun, *options: str) -> dict:
    command = [sys.executable, "-m", "torchft_plus", "skypilot", "run.toml", "--no-check", *options]
    text = subprocess.check_output(command, cwd=run.directory, env=run.environment, text=True, timeout=240)
    (run.directory / "task.yaml").write_text(text)
    return yaml.safe_load(text)


def test_skypilots_parser_reads_the_task_of_the_reference_file(make_run, tmp_path):
    run = make_run(2)
    shutil.copy(SLURM, run.directory / "run.toml")
    task = render(run, "--accelerator=MI300X", "--network-tier=best")
    command = ["unshare", "--net", "python", "-c", PARSE]
    output = subprocess.check_output(
        command, cwd=run.directory, env=make_home(tmp_path / "home"), timeout=300
    )
    parsed = json.loads(output.splitlines()[-1])
    assert parsed == [16, {"MI300X": 8}, "best", ["TORCHFT_PLUS_TOKEN"], task["setup"], task["run"]]
    subprocess.run(["bash", "-n"], input=task["setup"], text=True, check=True, timeout=60)


@pytest.fixture
def skypilot(tmp_path):
    with (
        tempfile.TemporaryDirectory(prefix="sky") as folder,  # The path of a socket must be short.
        contextlib.closing(SkyPilotOnSlurm(Path(folder), tmp_path)) as cluster,
    ):
        cluster.open()
        yield cluster
        for log in Path(folder).glob("home/**/sky_logs/**/*.log"):
            print(f"== {log}\n{log.read_text(errors='replace')[-3000:]}")


@pytest.mark.turn(1)
def test_sky_launch_trains_on_slurm_and_restarts_a_killed_agent(skypilot, make_run):
    run = make_run(2)
    activate = f"export PATH={Path(sys.executable).parent}:$PATH PYTHONPATH={run.environment['PYTHONPATH']}"
    setup = f"mkdir -p ~/.torchft-plus-venv/bin; echo '{activate}' > ~/.torchft-plus-venv/bin/activate"
    shell = skypilot.shell(run)
    print_task, make_token, launch, down = commands(HOSTS, "SkyPilot")
    shell.do(f"{print_task} --setup={shlex.quote(setup)}")  # The default one needs the internet.
    shell.do(make_token)
    sky = shell.start("sky", launch, answer="y\n")
    run.directory = skypilot.workdir
    run.until(lambda: list(run.directory.glob("run/*/events/replica_1.0.jsonl")), "the ranks", 1200)
    [run.folder] = run.directory.glob("run/*")
    run.await_all()
    assert len({run.events(f"{name}.0", "start")[0]["hosts"][0] for name in run.names}) == 2
    [agent] = run.events("launcher", "host", host="host-1-0", state="up")
    run.await_life("replica_1", kill([agent["pid"]]))
    assert [failure["healed"] for failure in run.finish()["failures"]] == [True]
    assert sky.wait(600) == 0
    shell.do(f"sky logs {CLUSTER} 1")  # It fails if the job has failed.
    shell.do(down, answer="y\n")
    run.until(lambda: not skypilot.ask("squeue", "--noheader"), "the nodes to be released")


@pytest.fixture
def network():
    with contextlib.closing(Network(MACHINES)) as made:
        yield made
        for machine in MACHINES:
            kill_host(machine)


def start_attempt(
    run: ClusterRun, task: dict, network: Network, machines: tuple[str, ...]
) -> list[subprocess.Popen]:
    """Start the task's commands with SkyPilot's variables."""
    assert task["num_nodes"] == len(machines)
    variables = {
        "TORCHFT_PLUS_TOKEN": TOKEN,
        "SKYPILOT_NODE_IPS": "\n".join(map(network.address, machines)),
        "SKYPILOT_NUM_NODES": str(len(machines)),
        "SKYPILOT_TASK_ID": TASK_ID,
        "HOME": str(run.directory),
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    return [
        run.start(
            name, [*network.enter(name), "bash", "-c", task["run"]], SKYPILOT_NODE_RANK=str(rank), **variables
        )
        for rank, name in enumerate(machines)
    ]


@pytest.mark.turn(2)
def test_a_failed_launcher_ends_the_task_and_the_next_attempt_restarts_a_pools_host(network, make_run):
    run = make_run(1, '[[launch.workers]]\nname = "a"\ncommand = ["sleep", "600"]\nhosts = 1')
    task = render(run)
    head, _ = start_attempt(run, task, network, MACHINES)
    run.folder = run.directory / f"run/{TASK_ID}"
    run.await_all()
    [launcher] = (pid for pid in run.left() if b"\0run\0" in Path(f"/proc/{pid}/cmdline").read_bytes())
    kill([launcher])
    assert head.wait(60) == 137
    kill_host("n2")  # SkyPilot cancels the rest of a failed task.
    run.until(lambda: not run.left(), "the first node's agent to end")

    nodes = start_attempt(run, task, network, MACHINES[::-1])
    run.folder = run.directory / f"run/{TASK_ID}.2"
    run.await_all()
    run.until(lambda: run.events("launcher", "worker", state="running", host="host-a-0"), "the worker")
    kill([run.agent_of("host-a-0")])
    run.until(lambda: run.events("launcher", "worker", state="running", life=2), "its restart")
    run.order_end()
    assert [node.wait(120) for node in nodes] == [0, 0]
    assert json.loads((run.folder / "summary.json").read_text())["failures"] == []
    run.until(lambda: not run.left(), "all processes to end")
