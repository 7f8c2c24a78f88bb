"""The ssh backend, which starts each host's agent over ssh (docs/clusters/README.md)."""

from __future__ import annotations

import json
import os
import shlex
import shutil
from collections.abc import Mapping, Sequence

from lighthouse.common.addresses import BIND_VARIABLE
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.backends.base import AgentCommand, Backend, BackendContext, CommandBackend
from torchft_plus.core.launch.host.main import proves_end


class SshBackend(CommandBackend):
    """Uses hosts that have the working directory and the run file at the same paths as the launcher.

    Args:
        hosts: The ssh destinations, such as "user@node1".
        ssh: The ssh program and its options. Defaults to ``ssh``.

    Raises:
        ConfigError: The program is not installed.
    """

    def __init__(self, hosts: Sequence[str], ssh: Sequence[str]) -> None:
        super().__init__(hosts)
        self._ssh = list(ssh or ["ssh"])
        self.neighbour = self.hosts[0].rpartition("@")[2]
        if shutil.which(self._ssh[0]) is None:
            raise ConfigError(
                f"{self._ssh[0]} cannot be run: install it, or set launch.ssh_command to another program."
            )

    def command(self, host: str, agent: AgentCommand) -> tuple[list[str], Mapping[str, str], bytes]:
        options = ["BatchMode=yes", "ConnectTimeout=10", "ServerAliveInterval=5"]
        words = [*agent.words(host, shared_folder=False), "--variables-from-stdin"]
        remote = f"cd {shlex.quote(os.getcwd())} && exec {shlex.join(words)}"
        # These go over standard input, because other users could read the token and launch.env on a command line.
        variables = {
            name: value
            for name, value in agent.host_environment().items()
            if name.startswith("TORCHFT_PLUS_") and name != BIND_VARIABLE
        }
        command = [*self._ssh, *(f"-o{option}" for option in options), "-T", host, remote]
        return command, agent.environment, json.dumps(variables).encode()

    def proves_death(self, status: int) -> bool:
        return status >= 0 and proves_end(status)  # A negative status means that ssh itself was killed.


def make(context: BackendContext) -> Backend:
    """Create the backend. Raises ConfigError."""
    options = context.run.launch.cluster
    return SshBackend(options.hosts, options.ssh_command)
