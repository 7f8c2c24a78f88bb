"""The Monarch backend, which starts the agents on a ``HostMesh`` (docs/clusters/hosts.md). Needs the ``monarch`` extra.

Monarch ends its processes a minute after they have lost their client, and never reopens a connection that has timed out.
Training must survive both. So a Monarch process only starts a detached agent, and is stopped once that has connected.
"""

from __future__ import annotations

import contextlib
import importlib
import importlib.util
import math
import os
import pkgutil
import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from lighthouse.common.deadlines import launcher as deadlines
from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch.backends.base import AgentCommand, Backend, BackendContext, numbered_hosts
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.host.main import DUPLICATE, proves_end
from torchft_plus.core.loggers import get_logger

logger = get_logger("core.launch.backends.monarch", former="launch.backends.monarch")

_NAME = "torchft_plus_starter"
"""The name of our processes and actors, which Monarch repeats when it reports their failures."""
_POLL_S = 0.5


class MonarchBackend(Backend):
    """Starts each agent from a thread of its own. From then on, the agent's heartbeats show whether its host is alive.

    Args:
        hosts: The host names, in the order of the mesh.
        run: The run, which holds or names the mesh. Without one, all hosts are this machine.
        adopts: Whether an earlier launcher has started the agents, so that the run can continue without Monarch.

    Raises:
        ConfigError: Monarch is not installed, or the mesh is unavailable or too small.
    """

    def __init__(self, hosts: Sequence[str], run: RunFile, adopts: bool) -> None:
        super().__init__(hosts)
        if importlib.util.find_spec("monarch") is None:
            raise ConfigError(
                'launch.backend is "monarch", which is not installed: pip install "torchft-plus[monarch]".'
            )
        self._monarch: Any = importlib.import_module("monarch.actor")
        self._actors: Any = importlib.import_module("torchft_plus.core.launch.backends.monarch_actors")
        self._mesh = _mesh_of(run, self._monarch, len(hosts))
        if not adopts:
            _check_attached(self._mesh, run.launch.cluster.host_start_s)
        self._users_hook: Callable[[Any], None] = self._monarch.unhandled_fault_hook
        self._threads: dict[str, threading.Thread] = {}
        self._losses: queue.SimpleQueue[Loss] = queue.SimpleQueue()
        self._awaited: set[str] = set()
        """The hosts from which no agent has connected since the last ``start_agent``."""
        self._seen: set[str] = set()
        """The hosts from which an agent has ever connected."""
        self._warned: set[str] = set()
        self._unstopped: list[str] = []
        """The host of each Monarch process that has not been stopped. Its failure may be reported even after the run."""
        self._is_over = threading.Event()
        self._give_up_s = math.inf

    def start_agent(self, host: str, command: AgentCommand) -> bool:
        if host in self._threads and self._threads[host].is_alive():
            return False
        self._monarch.unhandled_fault_hook = self._on_fault
        self._awaited.add(host)
        self._threads[host] = threading.Thread(
            target=self._start, args=(host, command), name=host, daemon=True
        )
        self._threads[host].start()
        return True

    def admit(self, host: str) -> None:
        self._awaited.discard(host)
        self._seen.add(host)

    def poll(self) -> list[Loss]:
        return [self._losses.get() for _ in range(self._losses.qsize())]

    def close(self, keep_agents: bool) -> None:
        """Also end the agents that have not connected, and so have missed the order to exit."""
        if keep_agents:
            self._awaited.clear()
        self._is_over.set()
        self._give_up_s = time.monotonic() + deadlines.CLEAN_UP.s
        end_s = self._give_up_s + deadlines.RELEASE_HOSTS.s
        for thread in self._threads.values():
            thread.join(max(0.0, end_s - time.monotonic()))
        if not self._unstopped:
            self._monarch.unhandled_fault_hook = self._users_hook

    def _on_fault(self, failure: Any) -> None:
        """Ignore failures of our own meshes, for which Monarch would interrupt this process. Their calls fail too."""
        if _NAME not in failure.report():
            self._users_hook(failure)

    def _start(self, host: str, command: AgentCommand) -> None:
        try:
            self._result(self._mesh.initialized)
            machine = self._mesh.flatten("hosts").slice(hosts=self.hosts.index(host) % self._mesh.size())
            self._unstopped.append(host)
            process = machine.spawn_procs(name=_NAME)
            self._result(process.initialized)
            try:
                self._run_starter(process.spawn(_NAME, self._actors.AgentStarter), host, command)
            finally:
                with contextlib.suppress(Exception):  # A mesh that has failed may fail to stop.
                    process.stop().get(deadlines.RELEASE_HOSTS.s)
                    self._unstopped.remove(host)
        except Exception as error:  # noqa: BLE001 - Monarch's errors have no common class.
            self._report_failure(host, _brief(error))

    def _run_starter(self, starter: Any, host: str, command: AgentCommand) -> None:
        """Start an agent, and watch it until it has connected."""
        variables = {
            name: value
            for name, value in command.host_environment().items()
            if name.startswith("TORCHFT_PLUS_")
        }
        words = command.words(host, shared_folder=False)
        self._result(starter.initialized)
        if self._is_over.is_set():
            return
        call = starter.start.call_one(words, variables, os.getcwd(), str(command.log_of(host)))
        if obstacle := self._result(call):
            self._report_failure(host, obstacle)
            return
        while host in self._awaited and not self._is_over.wait(_POLL_S):
            if ended := self._result(starter.poll.call_one()):
                status, last_line = ended
                if status != DUPLICATE:  # That means that the host's agent is only silent.
                    reason = f"its agent exited with status {status}{last_line}"
                    self._losses.put(Loss(host, reason, proves_end(status)))
                return
        if host in self._awaited:
            self._result(starter.terminate.call_one())

    def _report_failure(self, host: str, why: str) -> None:
        """A failed start says nothing about an earlier agent of the host, which may be paused or cut off."""
        if host not in self._seen:
            self._losses.put(Loss(host, f"Monarch cannot start its agent: {why}"))
        elif host not in self._warned and not self._is_over.is_set():
            self._warned.add(host)
            logger.warning("Monarch cannot start another agent on %s: %s", host, why)

    def _result(self, future: Any) -> Any:
        """Wait for one of Monarch's futures, but only briefly after ``close``."""
        end_s = time.monotonic() + deadlines.MONARCH_CALL.s
        while time.monotonic() < min(end_s, self._give_up_s):
            with contextlib.suppress(TimeoutError):
                return future.get(_POLL_S)
        raise TimeoutError("the host does not answer")


def make(context: BackendContext) -> Backend:
    """Create the backend. Raises ConfigError."""
    run = context.run
    return MonarchBackend(numbered_hosts(run) + run.worker_layout.host_names, run, context.adopts)


def _mesh_of(run: RunFile, monarch: Any, count: int) -> Any:
    """Return the run's ``HostMesh``. Raises ConfigError."""
    mesh: Any = run.host_mesh
    source = "hosts"
    if mesh is None:
        if not (function := run.launch.cluster.monarch_hosts):
            return monarch.this_host()
        source = "the result of launch.monarch_hosts"
        try:
            mesh = pkgutil.resolve_name(function)()
        except (ImportError, AttributeError, TypeError, ValueError) as error:
            raise ConfigError(
                f"launch.monarch_hosts is {function!r}, which does not return a HostMesh: {error}."
            ) from error
    if not isinstance(mesh, monarch.HostMesh):
        raise ConfigError(f"{source} is a {type(mesh).__name__}, expected a Monarch HostMesh.")
    if mesh.size() < count:
        raise ConfigError(
            f"{source} has {mesh.size()} hosts, but the run needs {count}: allocate more hosts."
        )
    return mesh


def _check_attached(mesh: Any, limit_s: float) -> None:
    """Raise ConfigError if Monarch has given the mesh up, which it does if a single worker does not answer."""
    try:
        mesh.initialized.get(limit_s)
    except TimeoutError:
        pass  # The launcher waits for its hosts, and says so.
    except Exception as error:
        raise ConfigError(
            f"the HostMesh cannot be used ({_brief(error)}): attach to workers that are running."
        ) from error


def _brief(error: Exception) -> str:
    return " ".join(str(error).partition("Stack backtrace")[0].split())[:200]
