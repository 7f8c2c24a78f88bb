"""Agents by hand as SkyPilot's task starts them, by a real sshd, and by the real Monarch."""

from __future__ import annotations

import importlib.util
import json
import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path

import pytest
import yaml
from cluster_run import PROGRAM, TOKEN, ClusterRun, kill

from torchft_plus.config import RunFile
from torchft_plus.launch.backends.base import AgentCommand
from torchft_plus.launch.backends.ssh import SshBackend
from torchft_plus.launch.host.ports import PortPicker

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]
MakeRun = Callable[..., ClusterRun]


def agent_of(run: ClusterRun, name: str) -> int:
    return run.events("launcher", "host", host=run.life(name)["hosts"][0], state="up")[-1]["pid"]


def parent_of(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def test_the_launcher_dies_or_is_cut_off_and_the_groups_keep_training(make_run: MakeRun) -> None:
    run = make_run(2, f'backend = "agents"\nadopt = true\nbind = "127.0.0.1:{(port := PortPicker().pick())}"')
    run.environment["TORCHFT_PLUS_TOKEN"] = TOKEN
    agent = [
        *PROGRAM,
        "agent",
        "run.toml",
        "--launcher",
        f"127.0.0.1:{port}",
        "--folder",
        "elsewhere",
        "--host",
    ]
    agents = [run.start(host, [*agent, host]) for host in ("host-0-0", "host-1-0")]
    run.launch()
    run.await_all()
    lives = [run.life(name) for name in run.names]
    assert run.start("twin", [*agent, "host-0-0"]).wait(60) == 3
    assert (
        run.start("stranger", [*agent, "x", "--launch.zygote=false"], TORCHFT_PLUS_TOKEN=TOKEN[::-1]).wait(60)
        == 2
    )

    since = kill([agents[0].pid], signal.SIGSTOP)  # Its ranks train, so its silence costs nothing.
    run.until(lambda: run.events("replica_1.0", "commit", since + 4), "more than the heartbeat limit to pass")
    kill([agents[0].pid], signal.SIGCONT)
    kill([run.launcher.pid])
    run.launch()
    run.await_all(time.time())
    assert [run.life(name) for name in run.names] == lives and not run.events(
        "launcher", "host", state="lost"
    )

    since = kill([run.launcher.pid, *lives[1]["pids"]])
    run.launch()
    run.await_life("replica_1", since)
    summary = run.finish()
    assert [failure["healed"] for failure in summary["failures"]] == [True]
    assert [agent.wait(30) for agent in agents] == [0, 0]
    assert {event["step"] for event in run.events("replica_0.0", "commit")} >= set(
        range(1, summary["steps"] + 1)
    )
    assert "holds a run that has ended" in run.tool("run", "run.toml", status=2)


@pytest.mark.long
def test_the_task_for_skypilot_runs_as_its_nodes_would_run_it(make_run: MakeRun) -> None:
    run = make_run(2)
    text = run.tool("skypilot", "run.toml", "--port", str(PortPicker().pick()))
    if python := os.environ.get("SKYPILOT_PYTHON"):  # It takes 570 MB, so it has an environment of its own.
        (run.directory / "task.yaml").write_text(text)
        subprocess.run(
            [python, "-c", "import sky; sky.Task.from_yaml('task.yaml')"], cwd=run.directory, check=True
        )
    task, run.folder = yaml.safe_load(text), run.folder / "sky-1"
    given = {
        "TORCHFT_PLUS_TOKEN": TOKEN,
        "SKYPILOT_NODE_IPS": "127.0.0.1\n127.0.0.1",
        "SKYPILOT_TASK_ID": "sky-1",
    }
    given["PATH"] = f"{Path(PROGRAM[0]).parent}:{os.environ['PATH']}"
    nodes = [
        run.start(f"node{rank}", ["bash", "-c", task["run"]], SKYPILOT_NODE_RANK=str(rank), **given)
        for rank in range(task["num_nodes"])
    ]
    run.await_all()
    run.await_life("replica_1", kill([agent_of(run, "replica_1")]))
    run.finish()
    assert [node.wait(30) for node in nodes] == [0, 0]


@pytest.mark.long
@pytest.mark.skipif(
    os.geteuid() != 0 or not shutil.which("sshd"), reason="needs root, and Debian's openssh-server"
)
def test_hosts_by_ssh(make_run: MakeRun, tmp_path: Path) -> None:
    port, key = PortPicker().pick(), str(tmp_path / "key")
    subprocess.run(["ssh-keygen", "-qt", "ed25519", "-N", "", "-f", key], check=True)
    ssh = [
        "ssh",
        "-F/dev/null",
        f"-p{port}",
        "-i",
        key,
        "-oStrictHostKeyChecking=no",
        "-oUserKnownHostsFile=/dev/null",
    ]
    hosts = ["127.0.0.2", "127.0.0.3", "nobody.invalid"]
    run = make_run(2, f'backend = "ssh"\nhosts = {json.dumps(hosts)}\nssh_command = {json.dumps(ssh)}')
    Path("/run/sshd").mkdir(exist_ok=True)
    options = [
        f"AuthorizedKeysFile={key}.pub",
        "StrictModes=no",
        "PidFile=none",
        f"SetEnv=PYTHONPATH={run.environment['PYTHONPATH']}",
    ]
    listen = [f"ListenAddress={host}:{port}" for host in hosts[:2]]
    sshd = [
        shutil.which("sshd"),
        "-De",
        "-f/dev/null",
        "-h",
        key,
        *(f"-o{option}" for option in (*options, *listen)),
    ]
    server = run.start("sshd", sshd, TORCHFT_PLUS_MARK="")
    run.launch()
    run.await_all()
    token = (run.folder / "token").read_text().strip()
    assert not [pid for pid in run.left() if token in Path(f"/proc/{pid}/cmdline").read_text()]
    first, since = run.life("replica_0"), time.time()
    subprocess.run(
        ["pkill", "-KILL", "-f", f"^ssh .*-p{port} .* 127.0.0.2 "], check=True
    )  # Its agent outlives that.
    run.await_life("replica_1", max(since, kill([agent_of(run, "replica_1")])))
    assert run.life("replica_0") == first
    assert "Could not resolve" in run.events("launcher", "host", host="nobody.invalid")[0]["reason"]
    run.finish()
    server.terminate()


@pytest.mark.long
@pytest.mark.skipif(importlib.util.find_spec("monarch") is None, reason="needs the extra monarch")
def test_monarch_a_killed_process_a_killed_mesh_and_an_excluded_host(make_run: MakeRun) -> None:
    run = make_run(2, 'backend = "monarch"\nspare_hosts = 1\nmax_host_failures = 1')
    run.launch()
    run.await_all()
    run.until(lambda: len(run.events("launcher", "host", state="up")) == 3, "the spare")
    for what, name in (
        ("a process", "replica_1"),
        ("a mesh", "replica_0"),
        ("a second process", "replica_1"),
    ):
        run.until(
            lambda: run.events("launcher", "host")[-1]["state"] == "up", "Monarch to bring the lost host back"
        )
        since = kill([parent_of(agent_of(run, name))] if what == "a mesh" else run.life(name)["pids"])
        back_s, (other,) = run.await_life(name, since), set(run.names) - {name}
        print(
            f"{what} killed: the other's longest gap {run.longest_gap_s(other, since):.3f} s, all train after {back_s:.2f} s"
        )
    moves = [(event["replica_id"], event["reason"]) for event in run.events("launcher", "moved")]
    assert moves == [("replica_0", "has lost its host"), ("replica_1", "failed 2 times within 3600 s")]
    assert [failure["healed"] for failure in run.finish()["failures"]] == [True] * 3


@pytest.mark.parametrize("trouble", ["run file", "directory", "interpreter"])
def test_an_agent_that_cannot_start_proves_nothing_of_its_predecessor(
    make_run: MakeRun, trouble: str
) -> None:
    """The predecessor may have outlived its connection, and its ranks may train."""
    run = make_run(2)
    run_file = RunFile.load(run.directory / "run.toml", [])
    (run.directory / "run.toml").write_text("broken")
    edit = {"run file": "", "directory": "s|^cd [^ ]*|cd /gone|", "interpreter": "s|exec [^ ]*|exec /gone|"}
    shell = f'for remote; do :; done; exec sh -c "$(echo "$remote" | sed \'{edit[trouble]}\')"'
    backend, losses = SshBackend(["host"], ["sh", "-c", shell, "ssh"]), []
    assert backend.start_agent(
        "host", AgentCommand(run_file, run.directory, "127.0.0.1:9", "", run.environment)
    )
    run.until(lambda: losses.extend(backend.poll()) or losses, "the agent to end")
    assert [loss.certain for loss in losses] == [False], losses
