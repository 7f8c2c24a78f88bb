"""Monarch places the agents on its hosts and supervises their processes (docs/clusters/README.md). Extra ``monarch``."""

from __future__ import annotations

import importlib
import importlib.util
import os
import pkgutil
import queue
import threading
from collections.abc import Sequence
from typing import Any

from torchft_plus.config import ConfigError
from torchft_plus.launch.backends.base import AgentCommand, Backend
from torchft_plus.launch.fleet import Loss

_SUPERVISION = {
    # By default Monarch notices a dead process after 10 s, and a dead mesh after 30 s.
    "HYPERACTOR_MESH_SUPERVISION_POLL_FREQUENCY": "100ms",
    "HYPERACTOR_MESH_GET_ACTOR_STATE_MAX_IDLE": "2s",
}
_END_S = 10.0


class MonarchBackend(Backend):
    """Each host has a supervisor actor in this process, over a process mesh on that host whose actor runs the agent.

    Args:
        hosts: see ``numbered_hosts``.
        function: "package.module:name" of what returns the ``HostMesh``; empty to put all hosts on this machine.

    Raises:
        ConfigError: Monarch is not installed, or the mesh cannot be had or is too small.
    """

    def __init__(self, hosts: Sequence[str], function: str) -> None:
        super().__init__(hosts)
        if importlib.util.find_spec("monarch") is None:
            raise ConfigError(
                'launch.backend is "monarch", which is not installed: pip install "torchft-plus[monarch]".'
            )
        for name, value in _SUPERVISION.items():
            os.environ.setdefault(name, value)
        actors: Any = importlib.import_module("torchft_plus.launch.backends.monarch_actors")
        meshes = _split(function, len(hosts)) if function else [None] * len(hosts)
        self._supervisors = {
            host: actors.supervise(host, mesh) for host, mesh in zip(hosts, meshes, strict=True)
        }
        self._threads: dict[str, threading.Thread] = {}
        self._losses: queue.SimpleQueue[Loss] = queue.SimpleQueue()

    def start_agent(self, host: str, command: AgentCommand) -> bool:
        if host in self._threads and self._threads[host].is_alive():
            return False
        self._threads[host] = threading.Thread(
            target=self._keep, args=(host, command), name=host, daemon=True
        )
        self._threads[host].start()
        return True

    def poll(self) -> list[Loss]:
        return [self._losses.get() for _ in range(self._losses.qsize())]

    def close(self, keep_agents: bool) -> None:
        """Monarch's processes end with their client, so no agent can be kept."""
        for thread in self._threads.values():
            thread.join(_END_S / len(self._threads))

    def _keep(self, host: str, command: AgentCommand) -> None:
        ours = {
            name: value for name, value in command.environment.items() if name.startswith("TORCHFT_PLUS_")
        }
        words, log = command.words(host, shared_folder=False), str(command.log_of(host))
        try:
            certain, reason = self._supervisors[host].keep.call_one(words, ours, os.getcwd(), log).get()
        except Exception as error:  # noqa: BLE001 - Whatever Monarch raises, this host has no agent.
            certain, reason = False, f"its supervisor failed: {' '.join(str(error).split())[:200]}"
        self._losses.put(Loss(host, reason, certain))


def _split(function: str, count: int) -> list[Any]:
    try:
        mesh = pkgutil.resolve_name(function)().flatten("hosts")
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigError(
            f"launch.monarch_hosts is {function!r}, which gives no HostMesh: {error}."
        ) from error
    if mesh.size() < count:
        raise ConfigError(
            f"launch.monarch_hosts gives {mesh.size()} hosts, and the run needs {count}: ask for more."
        )
    return [mesh.slice(hosts=index) for index in range(count)]
