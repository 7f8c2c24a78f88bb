"""The task that ``torchft-plus skypilot`` prints: in SkyPilot's parser, under ``sky launch``, and through a recovery."""

from __future__ import annotations

import contextlib
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
import yaml
from cluster_run import TOKEN, ClusterRun, kill
from netns import Network
from offline_skypilot import CLUSTER, SkyPilotOnSlurm, make_home
from reference_experiment import SLURM, WINDOW, Experiment
from slurm_cluster import kill_host

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.xdist_group("network"),
]
TASK_ID = "sky-managed-2026-01-01-00-00-00-000000_run_1-0"
MACHINES = ("n1", "n2", "n3")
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
        contextlib.closing(SkyPilotOnSlurm(Path(folder), [tmp_path])) as cluster,
    ):
        cluster.open()
        yield cluster
        for log in Path(folder).glob("home/**/sky_logs/**/*.log"):
            print(f"== {log}\n{log.read_text(errors='replace')[-3000:]}")


def test_sky_launch_trains_on_slurm_and_restarts_a_killed_agent(skypilot, make_run, tmp_path):
    run = make_run(2)
    activate = f"export PATH={Path(sys.executable).parent}:$PATH PYTHONPATH={run.environment['PYTHONPATH']}"
    render(
        run,
        f"--setup=mkdir -p ~/.torchft-plus-venv/bin; echo '{activate}' > ~/.torchft-plus-venv/bin/activate",
    )
    launch = ["launch", "-c", CLUSTER, "task.yaml", "--secret", "TORCHFT_PLUS_TOKEN", "--yes", "--detach-run"]
    skypilot.sky(*launch, directory=tmp_path)
    run.directory = skypilot.workdir
    run.until(lambda: list(run.directory.glob("run/*/events/replica_1.0.jsonl")), "the ranks", 600)
    [run.folder] = run.directory.glob("run/*")
    run.await_all()
    assert len({run.events(f"{name}.0", "start")[0]["hosts"][0] for name in run.names}) == 2
    [agent] = run.events("launcher", "host", host="host-1-0", state="up")
    run.await_life("replica_1", kill([agent["pid"]]))
    assert [failure["healed"] for failure in run.finish()["failures"]] == [True]
    skypilot.sky("logs", CLUSTER, "1", directory=tmp_path)  # It waits for the job, and fails with it.
    skypilot.sky("down", CLUSTER, "--yes", directory=tmp_path)
    run.until(lambda: not skypilot.ask("squeue", "--noheader"), "the nodes to be released")


@pytest.fixture
def network():
    with contextlib.closing(Network(MACHINES)) as made:
        yield made
        for machine in MACHINES:
            kill_host(machine)


class Attempt:
    """Starts the task's commands with SkyPilot's variables. It is the reference experiment's ``Cluster``."""

    def __init__(self, run: ClusterRun, task: dict, network: Network, machines: list[str], folder: str):
        assert task["num_nodes"] == len(machines)
        self._machines = machines
        self._folder = run.directory / folder
        variables = {
            "TORCHFT_PLUS_TOKEN": TOKEN,
            "SKYPILOT_NODE_IPS": "\n".join(map(network.address, machines)),
            "SKYPILOT_NUM_NODES": str(len(machines)),
            "SKYPILOT_TASK_ID": TASK_ID,
            "HOME": str(run.directory),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        self._nodes = [
            run.start(
                name,
                [*network.enter(name), "bash", "-c", task["run"]],
                SKYPILOT_NODE_RANK=str(rank),
                **variables,
            )
            for rank, name in enumerate(machines)
        ]

    def run_folder(self) -> Path:
        return self._folder

    def lose_host(self, host: str) -> None:
        rank = int(host.split("-")[1])
        kill_host(self._machines[rank])
        self._nodes.pop(rank).wait(60)

    def exit_status(self) -> int | None:
        statuses = [node.poll() for node in self._nodes]
        return next(filter(None, statuses), None if None in statuses else 0)


def test_the_reference_experiment_loses_a_node_and_resumes_under_the_same_task_id(network, make_run):
    run = make_run(2)
    experiment = Experiment(run.directory, launch={"folder": "run"})
    task = render(run)
    first = Attempt(run, task, network, ["n1", "n2"], f"run/{TASK_ID}")
    since = experiment.lose_host(first)
    experiment.set_pace(0.1)
    run.until(lambda: experiment.events("replica_0.0", "commit", since, contributors=1), "the survivor", 600)
    kill_host("n1")  # SkyPilot has noticed the loss, and cancels the task.
    complete = run.directory.glob("output/checkpoint/step-*/.metadata")
    saved = max(int(path.parent.name.removeprefix("step-")) for path in complete)

    # Its faults are set by step, and would fire again.
    experiment.file.write_text(re.sub(r"(?m)^chaos = .*\n", "", experiment.file.read_text()))
    second = Attempt(run, task, network, ["n3", "n1"], f"run/{TASK_ID}.2")
    experiment.until(second, lambda: len(experiment.events("launcher", "run")) == 2, "the next launcher")
    summary = experiment.finish(second)
    assert (summary["first_step"], summary["failures"]) == (saved // WINDOW, [])
    assert sorted(path.name for path in second.run_folder().glob("hosts/*")) == ["host-0-0", "host-1-0"]
    run.until(lambda: not run.left(), "all processes to end")


def test_a_launcher_that_fails_ends_the_task_and_its_agent(network, make_run):
    run = make_run(1, "zygote = false")
    attempt = Attempt(run, render(run), network, ["n1"], f"run/{TASK_ID}")
    run.folder = attempt.run_folder()
    run.await_all()
    [launcher] = (pid for pid in run.left() if b"\0run\0" in Path(f"/proc/{pid}/cmdline").read_bytes())
    kill([launcher])
    run.until(lambda: not run.left(), "all processes to end")
    assert attempt.exit_status() == 137
