"""Agents started manually, and by a real sshd."""

from __future__ import annotations

import contextlib
import json
import os
import shlex
import signal
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from cluster_run import PROGRAM, ROOT, TOKEN, kill
from forked_run import ForkedRun
from guide_commands import commands
from guide_shell import HOSTS, Shell
from ssh_server import Ssh

from lighthouse import __version__
from lighthouse.common.security import Security
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.backends.base import AgentCommand
from torchft_plus.core.launch.backends.ssh import SshBackend
from torchft_plus.core.launch.cluster.agent_server import AgentServer
from torchft_plus.core.launch.host.main import REPLACED
from torchft_plus.core.launch.host.ports import PortPicker
from torchft_plus.pb import host_pb2 as pb

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(400)]
MakeRun = Callable[..., ForkedRun]


def test_the_launcher_dies_or_is_cut_off_and_the_groups_keep_training(make_run: MakeRun) -> None:
    run = make_run(2, "adopt = true")
    run.use_own_agents()
    agents = [run.start_agent(host, "elsewhere") for host in ("host-0-0", "host-1-0")]
    run.launch()
    run.await_all()
    lives = [run.life(name) for name in run.names]
    assert run.start_agent("host-0-0", "elsewhere").wait(60) == 3, "the host has an agent"
    assert run.start_agent("stranger", "elsewhere", TORCHFT_PLUS_TOKEN=TOKEN[::-1]).wait(60) == 2

    # Its ranks keep training, so the agent's silence has no effect.
    since = kill([agents[0].pid], signal.SIGSTOP)
    run.until(lambda: run.events("replica_1.0", "commit", since + 7), "more than the heartbeat limit to pass")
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
def test_a_successor_keeps_a_drain_and_the_ranks_find_its_lighthouse(make_run: MakeRun) -> None:
    run = make_run(3, 'adopt = true\n[lighthouse]\nbind = "127.0.0.1:0"')
    shell = Shell(run)
    make_token, start_agents, start_launcher = commands(HOSTS, "Start the agents yourself")
    shell.do(make_token)
    run.environment["TORCHFT_PLUS_TOKEN"] = shell.value("TORCHFT_PLUS_TOKEN")
    run.environment["TORCHFT_PLUS_BIND"] = "lo"
    for number, agent in enumerate(shell.arguments_of(start_agents)):
        run.fork(f"agent-{number}", *agent)
    [launch] = shell.arguments_of(start_launcher)
    run.launcher = run.fork("launcher", *launch)
    run.await_all()
    run.tool("drain", "replica_2", "--yes", "--address", str(run.folder))
    saved = run.folder / "launcher.json"
    run.until(lambda: '"STOPPED"' in saved.read_text(), "the drain")
    since = kill([run.launcher.pid])
    assert "was started with 3" in run.tool(*launch, "--launch.replicas=2", status=2)
    run.launcher = run.fork("launcher", *launch)
    run.until(
        lambda: len(run.events("lighthouse", "connected", since)) == 2, "the ranks to find the Lighthouse"
    )
    run.names.remove("replica_2")
    run.await_life("replica_1", kill(run.life("replica_1")["pids"]))
    assert run.life("replica_2")["time"] < since
    assert [failure["healed"] for failure in run.finish()["failures"]] == [True]


@pytest.mark.skipif(os.geteuid() != 0, reason="a PID namespace needs root")
@pytest.mark.long
def test_an_agent_resolves_an_interface_and_exits_its_pod_without_a_launcher(make_run: MakeRun) -> None:
    run, server = make_run(1, "zygote = false"), AgentServer("127.0.0.1:0", Security(TOKEN))
    run.environment["TORCHFT_PLUS_TOKEN"] = TOKEN
    command = [
        *PROGRAM,
        "agent",
        "run.toml",
        "--host=a",
        "--folder=run",
        f"--launcher=127.0.0.1:{server.port}",
    ]

    def greeted(*words: str, before: tuple[str, ...] = ()) -> tuple[subprocess.Popen[bytes], Any]:
        agent, hellos = run.start("agent", [*before, *command, *words]), []
        run.until(
            lambda: hellos.extend(one for one in server.take() if one[1] and one[1].hello.host) or hellos,
            "a hello",
        )
        assert hellos[0][1].hello.address == "127.0.0.1"
        return agent, hellos[0][0]

    with contextlib.closing(server):
        agent, stream = greeted("--launch.env.TORCHFT_PLUS_BIND=lo")
        stream.send(pb.HostOrder(leave=REPLACED))
        assert agent.wait(60) == 3, "status 0 would complete the pod's index for good"
        agent, stream = greeted(before=("unshare", "--pid", "--fork"))
        stream.send(pb.HostOrder(inject=pb.InjectFault(action="kill_host")))
        assert agent.wait(60) == 137, "as PID 1"
        brief = ["--fault_tolerance.timeout_ms=1000", "--fault_tolerance.outage_limit_ms=1000"]
        assert run.start("agent", [*command, *brief, "--launch.backend=kubernetes"]).wait(60) == 0


@pytest.mark.parametrize(("bind", "expected"), [("lo", "lo"), ("127.0.0.1", None), ("localhost", None)])
def test_the_hosts_inherit_a_bind_interface_but_not_the_launchers_address(
    make_run: MakeRun, bind: str, expected: str
) -> None:
    run = make_run(2, 'backend = "slurm"\nhost_python = "/opt/python"')
    command = AgentCommand(
        RunFile.load(run.directory / "run.toml"), run.folder, "", "", {"TORCHFT_PLUS_BIND": bind}
    )
    assert command.host_environment().get("TORCHFT_PLUS_BIND") == expected
    assert command.words("a", shared_folder=True)[0] == "/opt/python"


@pytest.mark.long
def test_the_ssh_backend_restarts_agents_and_scales_only_to_the_hosts_that_answer(
    make_run: MakeRun, tmp_path: Path
) -> None:
    port, ssh = PortPicker().pick(), Ssh(tmp_path)
    hosts = ["127.0.0.2", "127.0.0.3", "127.0.0.4"]
    client = json.dumps([*ssh.client, f"-p{port}"])
    run = make_run(
        2, f'backend = "ssh"\nmax_replicas = 3\nhosts = {json.dumps(hosts)}\nssh_command = {client}'
    )
    for host in hosts[:2]:
        server = ssh.server(f"{host}:{port}", {"PYTHONPATH": str(ROOT), "HOME": str(tmp_path)})
        run.start(host, server, TORCHFT_PLUS_MARK="")
        run.until(lambda host=host: "listening" in (tmp_path / f"{host}.out").read_text(), "sshd")
    shell = Shell(run)
    as_node1 = shlex.join([*ssh.client, f"-p{port}", f"-oHostName={hosts[0]}"])
    shell.define(f'ssh() {{ command {as_node1} "$@"; }}')
    try_host, start_launcher = commands(HOSTS, "ssh")
    assert __version__ in shell.do(try_host)
    [launch] = shell.arguments_of(start_launcher)
    run.launcher = run.fork("launcher", *launch)
    run.await_all()
    running = {pid: command_of(pid) for pid in run.left()}
    token = (run.folder / "token").read_text().strip()
    assert not [words for words in running.values() if token in " ".join(words)]

    first = run.life("replica_0")
    [connection] = (pid for pid, words in running.items() if words[0] == "ssh" and first["hosts"][0] in words)
    kill([connection])
    run.await_life("replica_1", kill([run.agent_of(run.host_of("replica_1"))]))
    assert run.life("replica_0") == first, "its agent has outlived the connection"
    assert "Connection refused" in run.events("launcher", "host", host=hosts[2])[0]["reason"]
    assert "1 more working host" in run.tool("scale", "3", "--address", str(run.folder), status=2)
    run.finish()


def command_of(pid: int) -> list[str]:
    try:
        return Path(f"/proc/{pid}/cmdline").read_text().split("\0")
    except OSError:  # It has just ended.
        return [""]


@pytest.mark.parametrize("trouble", ["run file", "directory", "interpreter"])
def test_an_agent_that_fails_to_start_does_not_prove_that_its_predecessor_is_gone(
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
