"""The Monarch backend, which places and supervises the agents (docs/clusters/README.md). Needs the ``monarch`` extra."""

from __future__ import annotations

import importlib
import importlib.util
import os
import pkgutil
import queue
import threading
from collections.abc import Sequence
from typing import Any

from lighthouse.common.deadlines import launcher as deadlines
from torchft_plus.config import ConfigError
from torchft_plus.launch.backends.base import AgentCommand, Backend
from torchft_plus.launch.cluster.fleet import Loss

_END_S = 2 * deadlines.CLEAN_UP.s


class MonarchBackend(Backend):
    """Runs one supervisor actor per host in this process. Each owns a process mesh on its host, which runs the agent.

    Monarch keeps its own long timeouts, because one late reply makes it end a healthy mesh. The agents' heartbeats find deaths.

    Args:
        hosts: The host names, from ``numbered_hosts``.
        function: A function that returns the ``HostMesh``, as "package.module:name". If empty, all hosts run on this
            machine.

    Raises:
        ConfigError: Monarch is not installed, or the mesh is unavailable or too small.
    """

    def __init__(self, hosts: Sequence[str], function: str) -> None:
        super().__init__(hosts)
        if importlib.util.find_spec("monarch") is None:
            raise ConfigError(
                'launch.backend is "monarch", which is not installed: pip install "torchft-plus[monarch]".'
            )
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
            target=self._run_agent, args=(host, command), name=host, daemon=True
        )
        self._threads[host].start()
        return True

    def poll(self) -> list[Loss]:
        return [self._losses.get() for _ in range(self._losses.qsize())]

    def close(self, keep_agents: bool) -> None:
        """Wait for the agents to exit. None can be kept, because Monarch's processes end with their client."""
        for thread in self._threads.values():
            thread.join(_END_S / len(self._threads))

    def _run_agent(self, host: str, command: AgentCommand) -> None:
        variables = {
            name: value
            for name, value in command.host_environment().items()
            if name.startswith("TORCHFT_PLUS_")
        }
        words, log = command.words(host, shared_folder=False), str(command.log_of(host))
        try:
            certain, reason = self._supervisors[host].keep.call_one(words, variables, os.getcwd(), log).get()
        except Exception as error:  # noqa: BLE001 - Whatever Monarch raises, this host has no agent.
            certain, reason = False, f"its Monarch supervisor failed: {' '.join(str(error).split())[:200]}"
        self._losses.put(Loss(host, reason, certain))


def _split(function: str, count: int) -> list[Any]:
    try:
        mesh = pkgutil.resolve_name(function)().flatten("hosts")
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigError(
            f"launch.monarch_hosts is {function!r}, which does not return a HostMesh: {error}."
        ) from error
    if mesh.size() < count:
        raise ConfigError(
            f"launch.monarch_hosts returns {mesh.size()} hosts, but the run needs {count}: allocate more hosts."
        )
    return [mesh.slice(hosts=index) for index in range(count)]
