"""The actor of the Monarch backend. It is imported only where Monarch is installed."""

# Monarch is an extra, which is not installed where types are checked:
# pyright: reportMissingImports=false, reportUntypedBaseClass=false, reportUntypedFunctionDecorator=false

from __future__ import annotations

import os
import socket
import subprocess
from pathlib import Path

from monarch.actor import Actor, endpoint

from torchft_plus.core.launch.backends.base import last_line, start_detached
from torchft_plus.core.launch.backends.monarch_steps import WorkerStep, in_own_step, step_argument, step_of
from torchft_plus.core.launch.backends.slurm_commands import detach_step, without_job


class AgentStarter(Actor):
    """Starts one agent, which outlives this actor and its process."""

    _agent: subprocess.Popen[bytes]
    """The agent, or the ``srun`` of its step."""
    _log: Path
    _step_log: Path | None

    @endpoint
    def locate(self) -> tuple[str, WorkerStep | None]:
        """Return the name of this machine, and the job step of its worker."""
        return socket.gethostname(), step_of(os.environ)

    @endpoint
    def start(
        self, words: list[str], variables: dict[str, str], directory: str, log: str, beside: WorkerStep | None
    ) -> str:
        """Start the agent, in a new step if ``beside`` is given. Return why that is impossible, or an empty string."""
        self._log = Path(log)
        self._step_log = None
        environment = os.environ | variables
        if beside is not None:
            self._step_log = self._log.with_suffix(".0.log")
            words = in_own_step(words, beside, environment, self._log)
            environment = without_job(environment)
        try:
            os.chdir(directory)
            self._agent = start_detached(words, environment, b"", self._log)
        except OSError as error:
            return str(error)
        return ""

    @endpoint
    def poll(self) -> tuple[int, str] | None:
        """Return the agent's exit status and the last line of its log, or None while it runs."""
        if (status := self._agent.poll()) is None:
            return None
        in_step = last_line(self._step_log) if self._step_log is not None else ""
        return status, in_step or last_line(self._log)

    @endpoint
    def detach(self) -> None:
        """End the ``srun`` of the agent's step. It is in the worker's step, and would take the agent with it."""
        detach_step(step_argument(self._log))

    @endpoint
    def terminate(self) -> None:
        """Make the agent exit."""
        self._agent.terminate()
