"""Starts agents on the hosts of one Monarch ``HostMesh``.

Monarch ends its processes a minute after they have lost their client, and never reopens a connection that has timed out.
Training must survive both. So a Monarch process only starts a detached agent, and is stopped once that has connected.
"""

from __future__ import annotations

import contextlib
import functools
import importlib
import logging
import math
import os
import queue
import socket
import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any

from lighthouse.common.deadlines import START_S
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.base import AgentCommand
from torchft_plus.core.launch.backends.monarch_steps import WorkerStep, step_of
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.host.departure import DUPLICATE
from torchft_plus.core.launch.host.main import proves_end

logger = logging.getLogger(__name__)

_MONARCH_CALL_S = START_S
"""The wait for Monarch to start an agent."""
_NAME = "torchft_plus_starter"
"""The name of our processes and actors, which Monarch repeats when it reports their failures."""
POLL_S = 0.5


class FaultFilter:
    """Keeps the failures of our own processes from Monarch's hook, which would interrupt the script. Their calls fail too."""

    def __init__(self) -> None:
        self._monarch: Any = importlib.import_module("monarch.actor")
        self._users_hook: Callable[[Any], None] = self._monarch.unhandled_fault_hook
        self._unstopped: list[str] = []
        """The host of each Monarch process that has not been stopped. Its failure may be reported even after the run."""

    def cover(self, host: str) -> None:
        """Call this before a process is spawned."""
        self._unstopped.append(host)
        self._monarch.unhandled_fault_hook = self._on_fault

    def uncover(self, host: str) -> None:
        """Call this when the process has been stopped."""
        self._unstopped.remove(host)

    def close(self) -> None:
        """Restore the script's hook, unless one of our processes may still fail."""
        if not self._unstopped:
            self._monarch.unhandled_fault_hook = self._users_hook

    def _on_fault(self, failure: Any) -> None:
        if _NAME not in failure.report():
            self._users_hook(failure)


@dataclass(frozen=True, slots=True)
class AgentStart:
    """What a host needs to start its agent."""

    words: list[str]
    variables: dict[str, str] = field(repr=False)
    directory: str
    log: str


class Agents(ABC):
    """Starts each agent from a thread of its own. From then on, the agent's heartbeats show whether its host is alive."""

    def __init__(self) -> None:
        self.machines: dict[str, str] = {}
        """The name of each host's machine, once Monarch has reached it."""
        self._threads: dict[str, threading.Thread] = {}
        self._losses: queue.SimpleQueue[Loss] = queue.SimpleQueue()
        self._awaited: set[str] = set()
        """The hosts from which no agent has connected since the last ``start``."""
        self._seen: set[str] = set()
        """The hosts from which an agent has ever connected."""
        self._warned: set[str] = set()
        self._is_over = threading.Event()
        self._give_up_s = math.inf

    def start(self, host: str, command: AgentCommand) -> bool:
        """See ``Backend.start_agent``."""
        is_starting = host in self._threads and self._threads[host].is_alive()
        if is_starting or self._is_over.is_set():
            return False
        self.expect(host)
        thread = threading.Thread(target=self._start, args=(host, command), name=host, daemon=True)
        thread.start()
        self._threads[host] = thread
        return True

    def expect(self, host: str) -> None:
        """Note that the host needs an agent, until ``admit``."""
        self._awaited.add(host)

    @abstractmethod
    def run(self, host: str, start: AgentStart) -> None:
        """Start the agent that is expected, and wait until it has connected or ended. Raise any error if that fails."""

    def admit(self, host: str) -> None:
        """See ``Backend.admit``."""
        self._awaited.discard(host)
        self._seen.add(host)

    def poll(self) -> list[Loss]:
        """See ``Backend.poll``."""
        return [self._losses.get() for _ in range(self._losses.qsize())]

    def stop(self, *, keep_agents: bool) -> None:
        """Start no more agents. Unless they are kept, end those that have not connected, and so miss the order to exit."""
        if keep_agents:
            self._awaited.clear()
        self._give_up_s = min(self._give_up_s, time.monotonic() + deadlines.CLEAN_UP_S)
        self._is_over.set()

    def join(self) -> None:
        """Wait for the threads, after ``stop``."""
        end_s = self._give_up_s + deadlines.RELEASE_HOSTS_S
        for thread in list(self._threads.values()):
            thread.join(max(0.0, end_s - time.monotonic()))

    def _start(self, host: str, command: AgentCommand) -> None:
        variables = {
            name: value
            for name, value in command.host_environment().items()
            if name.startswith("TORCHFT_PLUS_")
        }
        words = command.words(host, shared_folder=False)
        try:
            self.run(host, AgentStart(words, variables, os.getcwd(), str(command.log_of(host))))
        except Exception as error:  # noqa: BLE001 - Monarch's errors have no common class.
            self._report_failure(host, brief(error))

    def _report_failure(self, host: str, why: str) -> None:
        """Report a host whose first agent cannot start as lost, and otherwise only warn.

        A failed start says nothing about an earlier agent of the host, which may be paused or cut off.
        """
        if host not in self._seen:
            self._losses.put(Loss(host, f"Monarch cannot start its agent: {why}"))
        elif host not in self._warned and not self._is_over.is_set():
            self._warned.add(host)
            logger.warning("Monarch cannot start another agent on %s: %s", host, why)


class MeshAgents(Agents):
    """Uses this process's Monarch client.

    Args:
        mesh: The ``HostMesh``. If it has too few machines, as this machine's own mesh does, hosts share them.
        hosts: The host names, in the order of the mesh.
        faults: The run's filter.
    """

    def __init__(self, mesh: Any, hosts: Sequence[str], faults: FaultFilter) -> None:
        super().__init__()
        self._mesh = mesh
        self._hosts = hosts
        self._faults = faults
        self._actors: Any = importlib.import_module("torchft_plus.core.launch.backends.monarch_actors")
        self.steps: dict[str, WorkerStep] = {}
        """The job step of each worker that Monarch has reached, if it has one that is not also the launcher's."""

    def run(self, host: str, start: AgentStart) -> None:
        self._result(self._mesh.initialized)
        machine = self._mesh.flatten("hosts").slice(hosts=self._hosts.index(host) % self._mesh.size())
        self._faults.cover(host)
        process = machine.spawn_procs(name=_NAME)
        self._result(process.initialized)
        try:
            self._run_starter(process.spawn(_NAME, self._actors.AgentStarter), host, start)
        finally:
            with contextlib.suppress(Exception):  # A mesh that has failed may fail to stop.
                process.stop().get(deadlines.RELEASE_HOSTS_S)  # In one wait, since a timeout cancels it.
                self._faults.uncover(host)

    def _run_starter(self, starter: Any, host: str, start: AgentStart) -> None:
        """Start an agent, under SLURM in a job step of its own if that is possible."""
        self._result(starter.initialized)
        step = self._locate(starter, host)
        blocker = ""
        if step is not None and not step.has_whole_node:
            blocker = "Monarch's worker runs in a container, or shares its node"
        elif step is not None:
            failure = self._run_agent(starter, host, start, step)
            if failure is None:
                return
            blocker = failure.reason
        if (failure := self._run_agent(starter, host, start, None)) is not None:
            self._losses.put(failure)
        elif blocker and host not in self._awaited and not self._is_over.is_set():
            _warn_of_shared_step(blocker)

    def _locate(self, starter: Any, host: str) -> WorkerStep | None:
        self.machines[host], step = self._result(starter.locate.call_one())
        own = step_of(os.environ)
        if step is None or (own is not None and (own.job, own.step) == (step.job, step.step)):
            return None  # The launcher's step lasts while the launcher waits for its groups.
        self.steps[host] = step
        return step

    def _run_agent(
        self, starter: Any, host: str, start: AgentStart, beside: WorkerStep | None
    ) -> Loss | None:
        """Start an agent, and watch it until it has connected. Return its loss if it fails before that."""
        if self._is_over.is_set():
            return None
        call = starter.start.call_one(start.words, start.variables, start.directory, start.log, beside)
        if blocker := self._result(call):
            if beside is None:
                raise OSError(blocker)
            return Loss(host, blocker)
        while host in self._awaited and not self._is_over.wait(POLL_S):
            if ended := self._result(starter.poll.call_one()):
                status, last_line = ended
                if status == DUPLICATE:  # The host's agent is only silent.
                    return None
                return Loss(host, f"its agent exited with status {status}{last_line}", proves_end(status))
        if host in self._awaited:
            self._result(starter.terminate.call_one())
        elif beside is not None:
            self._result(starter.detach.call_one())
        return None

    def _result(self, future: Any) -> Any:
        """Wait for one of Monarch's futures, but only briefly after ``stop``."""
        end_s = time.monotonic() + _MONARCH_CALL_S
        return result_of(future, lambda: min(end_s, self._give_up_s))


@functools.cache  # All hosts are likely to have the same blocker.
def _warn_of_shared_step(blocker: str) -> None:
    logger.warning(
        "An agent runs in the job step of Monarch's worker, so its group cannot save when the job ends."
        " It did not get a step of its own: %s.",
        blocker,
    )


def result_of(future: Any, end_s: Callable[[], float]) -> Any:
    """Wait for one of Monarch's futures until ``end_s()``, which another thread may advance. Raises TimeoutError."""
    while time.monotonic() < end_s():
        with contextlib.suppress(TimeoutError):
            return future.get(POLL_S)
    raise TimeoutError("the host does not answer")


def listens(node: str, port: int) -> bool:
    """Return whether a worker accepts connections. Monarch never returns to one that has not listened in time."""
    try:
        socket.create_connection((node, port), deadlines.CLEAN_UP_S).close()
    except OSError:
        return False
    return True


def brief(error: BaseException) -> str:
    """Return the message of one of Monarch's errors as a short line."""
    text = " ".join(str(error).partition("Stack backtrace")[0].split())
    return text[:200].rstrip(".") or type(error).__name__
