"""The actor of the Monarch backend. Only ``MonarchBackend`` imports this, since it needs Monarch."""

# Monarch is an extra, which is not installed where types are checked:
# pyright: reportMissingImports=false, reportUntypedBaseClass=false, reportUntypedFunctionDecorator=false

from __future__ import annotations

import os
import subprocess
from pathlib import Path

from monarch.actor import Actor, endpoint

from torchft_plus.core.launch.backends.base import last_line, start_detached


class AgentStarter(Actor):
    """Starts one agent, which outlives this actor and its process."""

    _agent: subprocess.Popen[bytes]
    _log: Path

    @endpoint
    def start(self, words: list[str], variables: dict[str, str], directory: str, log: str) -> str:
        """Start the agent. Return why that is impossible, or an empty string."""
        self._log = Path(log)
        try:
            os.chdir(directory)
            self._agent = start_detached(words, os.environ | variables, b"", self._log)
        except OSError as error:
            return str(error)
        return ""

    @endpoint
    def poll(self) -> tuple[int, str] | None:
        """Return the agent's exit status and the last line of its log, or None while it runs."""
        status = self._agent.poll()
        return None if status is None else (status, last_line(self._log))

    @endpoint
    def terminate(self) -> None:
        """Make the agent exit."""
        self._agent.terminate()
