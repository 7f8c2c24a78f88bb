"""The SLURM backend of a run in one job. It uses none of SLURM's commands, which a container lacks.

The batch script starts ``commands.batch.node`` in a job step on each node, and makes a private folder with these files:

    nodes               "NodeName=NODE NodeAddr=ADDRESS" for each node. The last line of a node counts.
    lost                "NODE|REASON" for each node that SLURM has taken from the job. The last line of a node counts.
    wanted              the launcher appends a node's name to ask the script for a new step there
    NODE.order          the launcher's last ``Order`` to start an agent. It has the token and the secret overrides.
    NODE.taken          the ID of the last order that the node's step has read
    NODE.exits          a line for each agent that has failed
    agent-NODE.0.log    the output of the node's steps, and what SLURM says when it ends one
"""

from __future__ import annotations

import contextlib
import json
import logging
import os
import re
import socket
import time
import uuid
from collections import deque
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path

from lighthouse.common import ownership, strict_paths
from lighthouse.common.io_queue import IoQueue
from lighthouse.common.security import TOKEN_VARIABLE
from torchft_plus.core.config.options import DEFAULT_AUTOSAVE_VARIABLE
from torchft_plus.core.launch import open_mounts
from torchft_plus.core.launch.backends.base import AgentCommand, Backend, BackendContext
from torchft_plus.core.launch.backends.slurm_commands import without_job
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.policy.host_status import HostPhase, HostStatus
from torchft_plus.core.process import launch_file

logger = logging.getLogger(__name__)

_NODE_STEP_S = 5.0
"""The wait for a node's step in a run of one SLURM job to read an order, after two of its looks were due."""
FOLDER_VARIABLE = "TORCHFT_PLUS_NODES"
STARTED = "torchft-plus: the step has started"
"""The batch script waits for this line from each step."""
_POLL_S = 1.0
_LEAST_ORDER_PAUSE_S = 2.0
_ORDER_LOOKS_PER_S = 8
"""How often all nodes together look for an order while their agents run."""
_LONGEST_ORDER_BACKOFF_S = 60.0
_LONGEST_STEP_BACKOFF_S = 600.0


@dataclass(frozen=True, slots=True)
class Order:
    """Asks a node to start an agent, unless it has one with the same log."""

    id: str
    arguments: list[str]
    """The arguments of the node's own interpreter."""
    variables: dict[str, str | None]
    """Changes to the node's environment, which keeps its own GPUs. None removes a variable."""
    log: str


@dataclass(frozen=True, slots=True)
class _Repeat:
    """When a host's order is written again."""

    at_s: float
    pause_s: float


@dataclass(slots=True)
class _Unanswered:
    """The orders that a node's step is not known to have read."""

    patience_s: float
    due_s: float
    ids: set[str] = field(default_factory=set[str])


def read_addresses(folder: Path) -> dict[str, str]:
    """Return the address of each of the job's nodes. Raises OSError."""
    return dict(
        re.findall(r"^NodeName=(\S+).*? NodeAddr=(\S+)", (folder / "nodes").read_text(), re.MULTILINE)
    )


def check_orders(folder: Path, context: BackendContext) -> None:
    """Raise ConfigError if an order would show a secret to other users. It omits the variables that the job inherits."""
    if context.run.sets_variables:
        open_mounts.refuse_secret(folder, "the values of launch.env", "export them before sbatch instead")
    if context.environment.get(TOKEN_VARIABLE) != os.environ.get(TOKEN_VARIABLE):
        open_mounts.refuse_secret(folder, "the run's token", f"export {TOKEN_VARIABLE} before sbatch")


def remove_orders(folder: Path) -> None:
    """Remove the orders, which hold secrets, once no launcher follows in this job. One that stays is still private."""
    with contextlib.suppress(OSError):
        for path in strict_paths.glob(folder, "*.order"):
            ownership.remove_own(path, within=folder)


def order_pause_s(node_count: int) -> float:
    """Return the longest time between a node's looks for an order. So the file system's load does not grow with the job."""
    return max(_LEAST_ORDER_PAUSE_S, node_count / _ORDER_LOOKS_PER_S)


def step_log(folder: Path, node: str) -> str:
    """Return the output of the node's steps, or an empty string if it cannot be read."""
    return _read(folder / f"agent-{node}.0.log")


def why_step_ended(log: str) -> str:
    """Return SLURM's words on the end of the last step in ``log``, or an empty string if it has none."""
    _, has_started, output = log.rpartition(STARTED)
    said = re.findall(
        r"error: (?:\*\*\* )?((?:STEP|REASON:|Detected \d+ oom).*?)(?: \*\*\*)?$", output, re.MULTILINE
    )
    return "; ".join(said) if has_started else ""


class SlurmNodesBackend(Backend):
    """Uses the nodes that ``folder`` lists. Those that the groups do not need are spares.

    Once it is built, only the I/O queue's thread touches the folder and the state that follows from it.
    """

    def __init__(self, folder: Path) -> None:
        addresses = read_addresses(folder)
        super().__init__(list(addresses))
        # A node's own name may stand for its loopback interface.
        others = (address for name, address in addresses.items() if name != os.environ.get("SLURMD_NODENAME"))
        neighbour = next(others, addresses[self.hosts[0]])
        with contextlib.suppress(
            OSError
        ):  # Where the addresses are hidden, a node's name may be no host name.
            socket.getaddrinfo(neighbour, None)
            self.neighbour = neighbour
        self._folder = folder
        self._io_queue = IoQueue("agent orders")
        self._patience_s = 2 * order_pause_s(len(self.hosts)) + _NODE_STEP_S
        self._look_at_s = 0.0
        self._repeats: dict[str, _Repeat] = {}
        self._losses: deque[Loss] = deque()
        self._statuses = {host: HostStatus(HostPhase.RUNNING, node=host) for host in self.hosts}
        self._unanswered: dict[str, _Unanswered] = {}
        self._awaited: set[str] = set()
        """The hosts whose agents were ordered and have not connected. Only their exits are of interest."""
        self._named_ends: dict[str, int] = {}
        """How many steps each host had started when the end of one was last reported."""
        self._exits = {path.stem: _read(path) for path in strict_paths.glob(folder, "*.exits")}
        self._read_lost_nodes()

    def observe(self) -> Mapping[str, HostStatus]:
        return self._statuses

    def start_agent(self, host: str, command: AgentCommand) -> bool:
        """Repeat the order until the agent connects, less and less often, because it may only be slow to start."""
        now_s = time.monotonic()
        earlier = self._repeats.get(host)
        if earlier is None or now_s >= earlier.at_s:
            pause_s = min(2 * earlier.pause_s, _LONGEST_ORDER_BACKOFF_S) if earlier else _POLL_S
            self._repeats[host] = _Repeat(now_s + pause_s, pause_s)
            self._io_queue.submit(partial(self._order, host, command))
        return earlier is None

    def admit(self, host: str) -> None:
        self._repeats.pop(host, None)
        self._io_queue.submit(partial(self._forget, host))

    def poll(self) -> list[Loss]:
        if self._io_queue.is_idle and time.monotonic() >= self._look_at_s:
            self._look_at_s = time.monotonic() + _POLL_S
            self._io_queue.submit(self._look)
        return [self._losses.popleft() for _ in range(len(self._losses))]

    def _order(self, host: str, command: AgentCommand) -> None:
        wanted = without_job(command.host_environment())
        inherited = without_job(os.environ)
        for name in (launch_file.VARIABLE, DEFAULT_AUTOSAVE_VARIABLE):
            inherited.pop(name, None)  # The launcher's parent sets it, so the nodes' steps lack it.
        changes = {name: wanted.get(name) for name, _ in wanted.items() ^ inherited.items()}
        log = command.log_of(host).with_suffix(".0.log")
        order = Order(uuid.uuid4().hex, command.words(host, shared_folder=True)[1:], changes, str(log))
        self._awaited.add(host)
        try:
            ownership.write_own(self._folder / f"{host}.order", json.dumps(asdict(order)), private=True)
        except OSError as error:
            logger.warning("The launcher cannot start the agent of %s, and keeps trying: %s.", host, error)
            return
        first = _Unanswered(self._patience_s, time.monotonic() + self._patience_s)
        self._unanswered.setdefault(host, first).ids.add(order.id)
        self._name_step_end(host)

    def _name_step_end(self, host: str) -> None:
        log = step_log(self._folder, host)
        cause = why_step_ended(log)
        if cause and self._named_ends.get(host) != log.count(STARTED):
            self._named_ends[host] = log.count(STARTED)
            reason = f"SLURM has ended its agent's job step ({cause})"
            self._losses.append(Loss(host, reason))
            self._explain(host, reason)
            self._ask_for_step(host)

    def _explain(self, host: str, reason: str) -> None:
        """Change the reason of a host that the job still has. The launcher may have noticed the loss before its cause."""
        status = self._statuses.get(host)
        if status is not None and status.has_node and status.reason != reason:
            self._statuses = self._statuses | {host: replace(status, reason=reason)}

    def _forget(self, host: str) -> None:
        self._explain(host, "")
        self._awaited.discard(host)
        self._unanswered.pop(host, None)

    def _look(self) -> None:
        self._read_lost_nodes()
        self._read_exits()
        for host, orders in list(self._unanswered.items()):
            if time.monotonic() < orders.due_s:
                continue
            if _read(self._folder / f"{host}.taken") in orders.ids:
                del self._unanswered[host]
            else:
                orders.patience_s = min(2 * orders.patience_s, _LONGEST_STEP_BACKOFF_S)
                orders.due_s = time.monotonic() + orders.patience_s
                self._ask_for_step(host)

    def _ask_for_step(self, host: str) -> None:
        """Ask for a step on ``host``. A wrong guess does no harm, because a node's second step ends at once."""
        with contextlib.suppress(OSError), (self._folder / "wanted").open("a") as file:
            file.write(f"{host}\n")

    def _read_lost_nodes(self) -> None:
        reasons = dict(re.findall(r"^(.+?)\|(.*)\n", _read(self._folder / "lost"), re.MULTILINE))
        for host in reasons.keys() & self._statuses.keys():
            detail = "" if reasons[host] in ("", "none") else f" ({reasons[host]})"
            status = HostStatus(HostPhase.GONE, f"SLURM has taken the node from the job{detail}", node=host)
            if status != self._statuses[host]:
                self._statuses = self._statuses | {host: status}
                self._forget(host)

    def _read_exits(self) -> None:
        if not self._awaited:
            return
        with contextlib.suppress(OSError):
            # The listing also refreshes NFS's cache of names.
            for path in self._folder.glob("*.exits"):
                text = _read(path) if path.stem in self._awaited else ""
                if text and text != self._exits.get(path.stem):
                    self._exits[path.stem] = text
                    self._losses.append(Loss(path.stem, text.splitlines()[-1]))


def _read(path: Path) -> str:
    """Return a file's text, or an empty string if it is missing or its file system fails."""
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""
