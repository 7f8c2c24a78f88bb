"""The SLURM backend of a run in one job. It uses none of SLURM's commands, which a container lacks.

The batch script starts ``commands.batch.node`` on each node, and makes a private folder with these files:

    nodes         the output of ``scontrol --oneliner show node``
    NODE.order    the launcher's last ``Order`` to start an agent
    NODE.exits    a line for each agent that has failed
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import time
import uuid
from dataclasses import asdict, dataclass
from functools import partial
from pathlib import Path

from lighthouse.common import ownership
from lighthouse.common.spool import Spool
from torchft_plus.core.launch.backends.base import AgentCommand, Backend
from torchft_plus.core.launch.backends.slurm_commands import without_job
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.errands import Lookout
from torchft_plus.core.loggers import get_logger

logger = get_logger("core.launch.backends.slurm_nodes", former="launch.backends.slurm_nodes")

FOLDER_VARIABLE = "TORCHFT_PLUS_NODES"
_POLL_S = 1.0


@dataclass(frozen=True, slots=True)
class Order:
    """Asks a node to start an agent, unless it has one with the same log."""

    id: str
    arguments: list[str]
    """The arguments of the node's own interpreter."""
    variables: dict[str, str | None]
    """Changes to the node's environment, which keeps its own GPUs. None removes a variable."""
    log: str


class SlurmNodesBackend(Backend):
    """Uses the nodes that ``folder`` lists. Those that the groups do not need are spares."""

    def __init__(self, folder: Path) -> None:
        nodes = re.findall(r"^NodeName=(\S+).*? NodeAddr=(\S+)", (folder / "nodes").read_text(), re.MULTILINE)
        super().__init__([name for name, _ in nodes])
        # A node's own name may stand for its loopback interface.
        others = (address for name, address in nodes if name != os.environ.get("SLURMD_NODENAME"))
        self.neighbour = next(others, nodes[0][1])
        self._folder = folder
        self._spool = Spool("agent orders")
        self._seen = self._read_exits()
        self._exits = Lookout("agent exits", self._read_exits, _POLL_S)

    def start_agent(self, host: str, command: AgentCommand) -> bool:
        self._spool.submit(partial(self._order, host, command))
        return True

    def poll(self) -> list[Loss]:
        exits = self._exits.poll(time.monotonic()) or {}
        losses = [Loss(host, lines[-1]) for host, lines in exits.items() if lines != self._seen.get(host)]
        self._seen |= exits
        return losses

    def _order(self, host: str, command: AgentCommand) -> None:
        wanted = without_job(command.host_environment())
        inherited = without_job(os.environ)
        changes = {name: wanted.get(name) for name, _ in wanted.items() ^ inherited.items()}
        log = command.log_of(host).with_suffix(".0.log")
        order = Order(uuid.uuid4().hex, command.words(host, shared_folder=True)[1:], changes, str(log))
        try:
            ownership.write_own(self._folder / f"{host}.order", json.dumps(asdict(order)))
        except OSError as error:
            logger.warning("The launcher cannot start the agent of %s, and keeps trying: %s.", host, error)

    def _read_exits(self) -> dict[str, list[str]]:
        exits: dict[str, list[str]] = {}
        with contextlib.suppress(OSError):
            for path in self._folder.glob("*.exits"):
                if lines := path.read_text(errors="replace").splitlines():
                    exits[path.stem] = lines
        return exits
