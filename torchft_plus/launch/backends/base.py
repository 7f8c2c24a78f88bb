"""What a backend is: it starts agents, and says what it knows of hosts. It never starts a rank."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from torchft_plus.config import RunFile
from torchft_plus.config.paths import escape
from torchft_plus.launch.fleet import Loss

_END_S = 2.0


@dataclass(frozen=True, slots=True)
class AgentCommand:
    """All that is needed to start an agent."""

    run: RunFile
    folder: Path
    address: str
    """Of this launcher."""
    address_in_file: str
    """Of whichever launcher the run has, for hosts that share the run folder."""
    environment: Mapping[str, str]

    def words(self, host: str, *, shared_folder: bool) -> list[str]:
        """The command line for ``host``, which has the launcher's interpreter and the run file at the same paths."""
        return [
            *(sys.executable, "-m", "torchft_plus", "agent", str(self.run.path.absolute())),
            *("--host", host, "--folder", escape(str(self.folder))),
            *("--launcher", self.address_in_file if shared_folder else self.address),
            *self.run.trainer_arguments,
        ]

    def log_of(self, host: str) -> Path:
        """Where the output of whatever starts the agent goes."""
        return self.folder / "logs" / f"agent-{host}.log"


class Backend:
    """Hosts whose agents somebody else starts, by ``torchft-plus agent``. Other backends override what they can do.

    Args:
        hosts: their names.
    """

    neighbour = "192.0.2.1"
    """A host of the cluster. The launcher's own address is the one on the route to it; this one has the default route."""

    def __init__(self, hosts: Sequence[str]) -> None:
        self.hosts = tuple(hosts)

    def start_agent(self, host: str, command: AgentCommand) -> bool:
        """The host has no agent that is heard. Start one without waiting, unless one is under way; returns whether it did."""
        return False

    def poll(self) -> list[Loss]:
        """The agents that have ended since the last call, or may have. Never blocks."""
        return []

    def replace(self, host: str) -> None:
        """The restart policy has left the host out."""

    def close(self, keep_agents: bool) -> None:
        """The agents that could be reached have been told to leave, unless they are kept for the next launcher."""


class CommandBackend(Backend, ABC):
    """Starts each agent by a local command, such as ``srun``, which runs for as long as the agent does."""

    def __init__(self, hosts: Sequence[str]) -> None:
        super().__init__(hosts)
        self._running: dict[str, tuple[subprocess.Popen[bytes], Path]] = {}

    @abstractmethod
    def command(self, host: str, agent: AgentCommand) -> tuple[list[str], Mapping[str, str], bytes]:
        """The command, its environment, and its standard input."""

    @abstractmethod
    def proves_death(self, status: int) -> bool:
        """True if this exit status of the command can only mean that the agent itself has ended."""

    def start_agent(self, host: str, command: AgentCommand) -> bool:
        if host in self._running:
            return False
        words, environment, given = self.command(host, command)
        log = command.log_of(host)
        log.parent.mkdir(exist_ok=True)
        with contextlib.ExitStack() as files:
            output = subprocess.DEVNULL
            with contextlib.suppress(OSError):  # A full disk is no reason to do without the host.
                output = files.enter_context(log.open("ab"))
            # In a session of its own it outlives the launcher, and so do the agent and its ranks.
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
            process.stdin.write(given)
        self._running[host] = process, log
        return True

    def poll(self) -> list[Loss]:
        losses: list[Loss] = []
        for host, (process, log) in list(self._running.items()):
            if (status := process.poll()) is not None:
                del self._running[host]
                program = os.path.basename(str(process.args[0]))  # pyright: ignore[reportIndexIssue]
                reason = f"{program} ended with status {status}{_last_line(log)}"
                losses.append(Loss(host, reason, self.proves_death(status)))
        return losses

    def close(self, keep_agents: bool) -> None:
        processes = [] if keep_agents else [process for process, _ in self._running.values()]
        self._running.clear()
        for process in processes:
            process.terminate()
        for process in processes:
            try:
                process.wait(_END_S)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait(_END_S)


def _last_line(log: Path) -> str:
    with contextlib.suppress(OSError, IndexError), log.open("rb") as file:
        file.seek(max(0, log.stat().st_size - 300))
        return f" ({file.read().decode(errors='replace').strip().splitlines()[-1]})"
    return ""
