"""Real Monarch workers on TCP, each in a network namespace, and a controller's namespace named "head"."""

from __future__ import annotations

import signal
import subprocess
from pathlib import Path

from cluster_run import ROOT, ClusterRun, kill
from netns import Network

PYTHON = str(ROOT / ".venv-monarch/bin/python")
"""``scripts/test --ci`` creates this environment."""
_WORKER = """
import sys
from monarch.actor import run_worker_loop_forever
run_worker_loop_forever(address=sys.argv[1], ca="trust_all_connections")
"""
_ATTACH = """
import sys
from monarch.actor import attach_to_workers, enable_transport
from torchft_plus import run_job

enable_transport("tcp://{head}:0")
workers = {workers}
hosts = attach_to_workers(ca="trust_all_connections", workers=workers)
address = "--launch.address={head}"
"""
RUN_ONCE = 'sys.exit(run_job("run.toml", [address], hosts=hosts).exit_code)'


class MonarchCluster:
    """Its hosts have the names that the launcher gives them."""

    def __init__(self, run: ClusterRun, count: int) -> None:
        self.hosts = [f"host-{index}-0" for index in range(count)]
        self.network = Network(["head", *self.hosts])
        self._run = run
        self._workers: dict[str, int] = {}

    def start_workers(self) -> None:
        for host in self.hosts:
            command = [*self.network.enter(host), PYTHON, "-c", _WORKER, self._url(host)]
            # Without the run's mark, because the workers must outlive the run.
            worker = self._run.start(host, command, TORCHFT_PLUS_MARK="", GLOO_SOCKET_IFNAME="eth0")
            self._workers[host] = worker.pid
        tables = [Path(f"/proc/{pid}/net/tcp") for pid in self._workers.values()]
        self._run.until(lambda: all(f":{26600:X} " in table.read_text() for table in tables), "the workers")

    def start_controller(self, script: str = RUN_ONCE) -> None:
        """Start a Python script that has attached to the workers."""
        attach = _ATTACH.format(head=self.network.address("head"), workers=list(map(self._url, self.hosts)))
        (self._run.directory / "controller.py").write_text(attach + script)
        self._run.launcher = self._run.start(
            "launcher", [*self.network.enter("head"), PYTHON, "controller.py"]
        )

    def lose_host(self, host: str) -> float:
        """Kill all its processes, and return the time when none could write any more."""
        kill(self.processes(host), signal.SIGSTOP)
        self._workers.pop(host, None)
        return kill(self.processes(host))

    def processes(self, *hosts: str) -> set[int]:
        commands = (["ip", "netns", "pids", self.network.namespace(host).name] for host in hosts)
        return {int(pid) for command in commands for pid in subprocess.check_output(command).split()}

    def await_no_starter(self) -> None:
        self._run.until(lambda: not self._starters(), "the starters to end")

    def end_late_starters(self) -> None:
        """Kill the starters that a dead controller had requested while its link was cut.

        TCP delivers such a request after the cut, when Monarch has long reported that the start failed. So the controller
        never gets a mesh that it could stop.
        """
        unsent = [*self.network.enter("head"), "ss", "-Htn", "state", "fin-wait-1", "dport", "=", "26600"]
        self._run.until(lambda: not subprocess.check_output(unsent), "its last requests to arrive or expire")
        kill(self._starters())

    def await_idle(self) -> None:
        self._run.until(
            lambda: self.processes(*self.hosts) == set(self._workers.values()), "only the workers to be left"
        )

    def close(self) -> None:
        kill(self.processes("head", *self.hosts))
        self.network.close()

    def _starters(self) -> list[int]:
        """Return the processes that start agents. They are the workers' only children."""
        children = ["pgrep", "--parent", ",".join(map(str, self._workers.values()))]
        return list(map(int, subprocess.run(children, capture_output=True).stdout.split()))

    def _url(self, host: str) -> str:
        return f"tcp://{self.network.address(host)}:26600"
