"""The backend interface. A backend gets hosts, reports their state and starts their agents. It never starts a rank."""

from __future__ import annotations

import contextlib
import math
import os
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import BinaryIO

from lighthouse.common.addresses import BIND_VARIABLE, is_interface, numeric
from lighthouse.common.buckets import is_on_bucket
from lighthouse.common.io_queue import IoQueue
from lighthouse.common.log_file import limit_of
from torchft_plus.core.config import RunFile, secret_arguments
from torchft_plus.core.config.paths import escape
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.background_io import submit_io
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.host.output import Output
from torchft_plus.core.launch.policy.host_status import Allocation, HostStatus, Offer, Protection


@dataclass(frozen=True, slots=True)
class AgentCommand:
    """Everything that is needed to start an agent."""

    run: RunFile
    folder: Path
    address: str
    """The address of this launcher."""
    address_in_file: str
    """A "file:PATH" address that follows the current launcher, for hosts that share the run folder."""
    environment: Mapping[str, str]

    def words(self, host: str, *, shared_folder: bool) -> list[str]:
        """Return the agent's command line, for ``host_environment``. ``host`` must have the run file at the same path."""
        autosave = self.run.fault_tolerance.autosave
        if without_password(autosave) != autosave:  # Every user can see a command line.
            autosave = ""
        return [
            *(
                self.run.launch.cluster.host_python or sys.executable,
                "-m",
                "torchft_plus",
                "agent",
                str(self.run.path.absolute()),
            ),
            *("--host", host, "--folder", escape(str(self.folder))),
            *("--launcher", self.address_in_file if shared_folder else self.address),
            *([f"--expanded-autosave={autosave}"] if autosave else []),
            *self.run.trainer_arguments,
        ]

    def host_environment(self) -> dict[str, str]:
        """Return the environment for an agent. ``TORCHFT_PLUS_BIND`` is dropped if it is the launcher's own address."""
        environment = dict(self.environment)
        if self.run.secret_arguments:
            environment[secret_arguments.VARIABLE] = secret_arguments.encoded(self.run.secret_arguments)
        bind = environment.get(BIND_VARIABLE)
        if bind and not is_interface(bind):
            with contextlib.suppress(
                ValueError
            ):  # An unknown name may be an interface that only the hosts have.
                numeric(bind)
                del environment[BIND_VARIABLE]
        return environment

    def log_of(self, host: str) -> Path:
        """Return the log file of the command that starts the agent."""
        return agent_log(self.folder, host)


def agent_log(folder: Path, host: str) -> Path:
    """Return ``AgentCommand.log_of`` for the run folder ``folder``."""
    return folder / "logs" / f"agent-{host}.log"


@dataclass(frozen=True, slots=True)
class BackendContext:
    """The argument of a backend's factory."""

    run: RunFile
    folder: Path
    environment: Mapping[str, str]
    adopts: bool
    """Whether an earlier launcher has started this run."""


def numbered_hosts(run: RunFile, count: int = 0) -> list[str]:
    """Return the names of ``count`` hosts, by default of those at the start, rounded up to whole groups.

    "host-G-N" is host N of group G.
    """
    size = run.launch.cluster.hosts_per_replica
    return [
        f"host-{group}-{number}"
        for group in range(math.ceil((count or run.launch.host_count) / size))
        for number in range(size)
    ]


class Backend:
    """The launcher's access to a scheduler. Only the last two calls may block, and every call may be repeated.

    A backend decides nothing. In each turn the launcher calls ``observe``, and ``policy.provisioning`` chooses what to
    request, release and replace. The defaults suit fixed hosts without a scheduler.

    Args:
        hosts: The hosts that the run has at its start. The launcher requests those that the scheduler does not hold yet.
            The hosts of the workers come last.
        offer: What the backend can do.
    """

    neighbour = "192.0.2.1"
    """The launcher advertises its address on the route to this host. This value selects the default route."""

    def __init__(self, hosts: Sequence[str], offer: Offer | None = None) -> None:
        self.hosts = tuple(hosts)
        self.offer = offer or Offer()

    def observe(self) -> Mapping[str, HostStatus]:
        """Return what the scheduler last said of each host. A host of which nothing is known is left out.

        The result shows a ``request``, ``release`` or ``replace`` as soon as that call has returned. The backend never
        changes a mapping that it has returned.
        """
        return {}

    def request(self, allocation: Allocation) -> None:
        """Ask for one of ``offer.allocations``, unless the scheduler holds all of it."""

    def release(self, allocation: Allocation) -> None:
        """Give one of ``offer.allocations`` back, or take it out of the queue."""

    def replace(self, host: str, instance: str) -> None:
        """End this instance of ``host``, and get another. Nothing happens if the host has another already."""

    def protect(self, protection: Protection) -> None:
        """Tell the scheduler which hosts planned maintenance must spare, if it has a way to know."""

    def start_agent(self, host: str, command: AgentCommand) -> bool:
        """Start an agent on a host that runs, unless one is already starting. Return whether one was started."""
        return False

    def admit(self, host: str) -> None:
        """Note that an agent has connected under this name."""

    def is_ending(self, instance: str) -> bool:
        """Return whether the scheduler has begun to end the instance that an agent has named as its own."""
        return False

    def poll(self) -> list[Loss]:
        """Return the agents that have exited, or may have, since the last call."""
        return []

    def prepare_to_dismiss(self) -> None:
        """Note that the run is over, before its agents are dismissed."""

    def close(self, keep_agents: bool) -> None:
        """Release the hosts, or with ``keep_agents`` leave their agents running for the next launcher."""


class CommandBackend(Backend, ABC):
    """Starts each agent by a local command, such as ``srun``, which runs for as long as the agent does."""

    def __init__(self, hosts: Sequence[str], offer: Offer | None = None) -> None:
        super().__init__(hosts, offer)
        self._io_queue = IoQueue("agent commands")
        self._running: dict[str, tuple[Future[subprocess.Popen[bytes]], Path]] = {}
        self._ended: dict[str, Future[Loss]] = {}
        """The commands whose logs are being read. No other agent starts there, which the loss could be taken for."""

    @abstractmethod
    def command(self, host: str, agent: AgentCommand) -> tuple[list[str], Mapping[str, str], bytes]:
        """Return the command, its environment and its standard input."""

    @abstractmethod
    def proves_death(self, status: int) -> bool:
        """Return whether this exit status of the command proves that the agent itself has exited."""

    def logs(self, log: Path) -> list[Path]:
        """Return the files whose last lines explain an exit of the command that writes to ``log``."""
        return [log]

    def start_agent(self, host: str, command: AgentCommand) -> bool:
        if host in self._running or host in self._ended:
            return False
        self._running[host] = (
            submit_io(self._io_queue, partial(self._start, host, command)),
            command.log_of(host),
        )
        return True

    def _start(self, host: str, command: AgentCommand) -> subprocess.Popen[bytes]:
        words, environment, stdin = self.command(host, command)
        return start_detached(words, environment, stdin, command.log_of(host))

    def poll(self) -> list[Loss]:
        for host, (started, log) in list(self._running.items()):
            if started.done() and started.result().poll() is not None:
                del self._running[host]
                self._ended[host] = submit_io(
                    self._io_queue, partial(self._loss, host, started.result(), log)
                )
        return [self._ended.pop(host).result() for host, loss in list(self._ended.items()) if loss.done()]

    def _loss(self, host: str, process: subprocess.Popen[bytes], log: Path) -> Loss:
        program = os.path.basename(str(process.args[0]))  # pyright: ignore[reportIndexIssue]
        reason = f"{program} exited with status {process.returncode}{''.join(map(last_line, self.logs(log)))}"
        return Loss(host, reason, self.proves_death(process.returncode))

    def close(self, keep_agents: bool) -> None:
        self._io_queue.flush(deadlines.RELEASE_HOSTS_S)
        started = [] if keep_agents else [future for future, _ in self._running.values()]
        processes = [future.result() for future in started if future.done() and not future.exception()]
        self._running.clear()
        for process in processes:
            process.terminate()
        for process in processes:
            try:
                process.wait(deadlines.CLEAN_UP_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait(deadlines.CLEAN_UP_S)


def start_detached(
    words: list[str], environment: Mapping[str, str], stdin: bytes, log: Path
) -> subprocess.Popen[bytes]:
    """Start an agent, or the command that starts it, and append its output to ``log``. Raises OSError."""
    log.parent.mkdir(parents=True, exist_ok=True)
    with contextlib.ExitStack() as files:
        output = subprocess.DEVNULL
        with contextlib.suppress(OSError):  # Start the agent even if the disk is full.
            output = files.enter_context(_relayed_to(log) if is_on_bucket(log) else log.open("ab"))
        # A separate session lets the command, the agent and its ranks outlive the launcher.
        process = subprocess.Popen(
            words,
            env=dict(environment),
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=subprocess.STDOUT,
            start_new_session=True,
        )
    assert process.stdin is not None
    with contextlib.suppress(OSError), process.stdin:
        process.stdin.write(stdin)
    return process


def _relayed_to(log: Path) -> BinaryIO:
    """Return a pipe whose data reaches ``log`` for as long as this process lives."""
    reading, writing = os.pipe()
    Output(reading, log, limit_of(os.environ))
    return open(writing, "wb")


def last_line(log: Path) -> str:
    """Return the last line of ``log`` as " (LINE)", or an empty string."""
    with contextlib.suppress(OSError, IndexError), log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - 300))
        return f" ({file.read().decode(errors='replace').strip().splitlines()[-1]})"
    return ""
