"""Plain hosts, each reached by ssh (docs/clusters/README.md)."""

from __future__ import annotations

import json
import os
import shlex
import shutil
from collections.abc import Mapping, Sequence

from torchft_plus.config import ConfigError
from torchft_plus.launch.backends.base import AgentCommand, CommandBackend
from torchft_plus.launch.host.main import proves_end


class SshBackend(CommandBackend):
    """Hosts that have the launcher's interpreter, working directory and run file at the same paths.

    Args:
        hosts: as ssh takes them.
        ssh: the program and its options; by default ``ssh``.

    Raises:
        ConfigError: there is no such program.
    """

    def __init__(self, hosts: Sequence[str], ssh: Sequence[str]) -> None:
        super().__init__(hosts)
        self._ssh = list(ssh or ["ssh"])
        self.neighbour = self.hosts[0].rpartition("@")[2]
        if shutil.which(self._ssh[0]) is None:
            raise ConfigError(
                f"{self._ssh[0]} cannot be run: install it, or name another in launch.ssh_command."
            )

    def command(self, host: str, agent: AgentCommand) -> tuple[list[str], Mapping[str, str], bytes]:
        options = ["BatchMode=yes", "ConnectTimeout=10", "ServerAliveInterval=5"]
        words = [*agent.words(host, shared_folder=False), "--variables-from-stdin"]
        remote = f"cd {shlex.quote(os.getcwd())} && exec {shlex.join(words)}"
        # On a command line every user of both hosts could read the token.
        ours = {
            name: value
            for name, value in agent.environment.items()
            if name.startswith("TORCHFT_PLUS_") and name != "TORCHFT_PLUS_BIND"
        }
        command = [*self._ssh, *(f"-o{option}" for option in options), "-T", host, remote]
        return command, agent.environment, json.dumps(ours).encode()

    def proves_death(self, status: int) -> bool:
        return status >= 0 and proves_end(status)  # A negative one is that of ssh itself.
