"""Starts each agent of a ``KubernetesJob`` from a new process, which is a Monarch client for those few seconds.

One long-lived client would not work. It never connects to a second worker at the same address, as a restarted container
and many new pods require. Outside the cluster, it keeps its first pod as the gateway to all others. Its failures would
also interrupt the user's script.

The job is pickled, and passes only through an anonymous pipe from the launcher to its own child (promise P9).
"""

from __future__ import annotations

import contextlib
import importlib
import json
import os
import pickle
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future
from typing import Any, BinaryIO, TextIO

from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.monarch_agents import (
    POLL_S,
    Agents,
    AgentStart,
    FaultFilter,
    MeshAgents,
    brief,
    listens,
)
from torchft_plus.core.launch.backends.monarch_function import pickled
from torchft_plus.core.launch.backends.monarch_guard import child_environment
from torchft_plus.core.launch.backends.monarch_pods import Worker
from torchft_plus.core.launch.cluster.fleet import Loss

_clients = threading.BoundedSemaphore(16)
"""Each takes about 200 MB."""
_CONNECTED = b"connected"


class ClientAgents(Agents):
    """The launcher's side of those processes.

    Args:
        job: A ``KubernetesJob`` that has been applied.
        hosts: The host names, in the order of the mesh.
        start_s: The wait for the workers to listen.
    """

    def __init__(self, job: Any, hosts: Sequence[str], start_s: float) -> None:
        super().__init__()
        self.workers: tuple[Worker, ...] = ()
        """Those that run now. A start that uses others is given up."""
        self._job = pickled(job)
        self._has_gateway: bool = job._requires_sidecar_gateway()
        self._hosts = hosts
        self._start_s = start_s

    def run(self, host: str, start: AgentStart) -> None:
        workers = self.workers
        end_s = time.monotonic() + self._start_s
        # A pod is ready before its worker listens. Through a gateway, we cannot tell.
        for worker in () if self._has_gateway else workers:
            while self._needs_agent(host, workers) and not listens(worker.ip, worker.port):
                if time.monotonic() > end_s:
                    raise TimeoutError(f"no worker answers on port {worker.port} of the pod {worker.name}")
                self._is_over.wait(POLL_S)
        with _clients:
            if workers and self._needs_agent(host, workers):
                self._run_client(host, start, workers)

    def _needs_agent(self, host: str, workers: tuple[Worker, ...]) -> bool:
        return host in self._awaited and workers == self.workers and not self._is_over.is_set()

    def _run_client(self, host: str, start: AgentStart, workers: tuple[Worker, ...]) -> None:
        with subprocess.Popen(
            [sys.executable, "-P", "-m", __name__],
            env=child_environment(),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            start_new_session=True,  # It must get none of the terminal's signals.
        ) as client:
            try:
                assert client.stdin is not None
                client.stdin.write(pickle.dumps((self._job, workers, self._hosts, host, start)))
                client.stdin.flush()
                while client.poll() is None and self._needs_agent(host, workers):
                    self._is_over.wait(POLL_S)
                if workers != self.workers:
                    return
                order = b"" if host in self._awaited else _CONNECTED
                output, _ = client.communicate(order, deadlines.CLEAN_UP_S + deadlines.RELEASE_HOSTS_S)
            finally:
                client.kill()
        if not output:
            raise ChildProcessError(f"its client exited with status {client.returncode}")
        result = json.loads(output)
        if result["error"] and host in self._awaited:
            raise ChildProcessError(result["error"])
        for reason, is_certain in result["losses"]:
            self._losses.put(Loss(host, reason, is_certain))


def _serve(orders: BinaryIO, results: TextIO) -> None:
    """Start one agent. ``orders`` ends when that has connected, or is no longer wanted."""
    pickled_job, workers, hosts, host, start = pickle.load(orders)
    monarch: Any = importlib.import_module("monarch.actor")
    monarch.unhandled_fault_hook = _ignore
    attached: Future[MeshAgents] = Future()

    def follow_orders() -> None:
        has_connected = orders.read() == _CONNECTED
        with contextlib.suppress(TimeoutError):
            agents = attached.result(0)
            if has_connected:
                agents.admit(host)
            agents.stop(keep_agents=False)
            time.sleep(deadlines.RELEASE_HOSTS_S)  # The main thread exits first, unless Monarch hangs.
        os._exit(1)

    threading.Thread(target=follow_orders, daemon=True).start()
    result: dict[str, object] = {"error": "", "losses": []}
    try:
        job = pickle.loads(pickled_job)
        job._wait_for_ready_pods = lambda *_, **__: list(workers)  # pyright: ignore[reportUnknownLambdaType]
        [mesh] = job.state(cached_path=None)._hosts.values()
        agents = MeshAgents(mesh, hosts, FaultFilter())
        agents.expect(host)
        attached.set_result(agents)
        agents.run(host, start)
        result["losses"] = [(loss.reason, loss.certain) for loss in agents.poll()]
    except Exception as error:  # noqa: BLE001 - Monarch's errors have no common class.
        result["error"] = brief(error)
    print(json.dumps(result), file=results, flush=True)


def _ignore(failure: object) -> None:
    """Drop a failure that Monarch reports. The call that it concerns fails too."""


if __name__ == "__main__":
    _results = os.fdopen(os.dup(1), "w")
    os.dup2(2, 1)  # Monarch prints there too.
    _serve(sys.stdin.buffer, _results)
    os._exit(0)  # Monarch's own exit waits for workers that may be dead.
