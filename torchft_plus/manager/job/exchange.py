"""Exchanges of JSON values among the ranks of one group, through its store. They work before and after the steps too."""

from __future__ import annotations

import time
from typing import Any

import torch.distributed as dist

from torchft_plus.communicators.errors import CommunicatorError
from torchft_plus.manager import group_store
from torchft_plus.manager.runtime import Runtime
from torchft_plus.manager.training.outcome import ManagerError
from torchft_plus.reduce.within_group import WithinGroup

_AGENT_NOTICES_S = 2.0


class GroupExchange:
    """All ranks of a group must make the same calls in the same order. Each thread needs its own ``name``."""

    def __init__(self, runtime: Runtime, name: str = "job") -> None:
        self._runtime, self._name = runtime, name
        self._store: dist.Store | None = None
        self._calls = 0
        self.agent_runs = True
        """False once the Manager has shut down. The loss of a rank then shows only as a timeout."""

    def __call__(self, value: object, timeout_ms: int | None = None) -> list[Any]:
        """Return the values of all ranks.

        Raises:
            ManagerError: a rank did not make the call within ``timeout_ms``, by default ``busy_timeout`` + ``timeout``.
        """
        settings = self._runtime.settings
        if settings.group_world_size == 1:
            return [value]
        self._calls += 1
        try:
            return self.collectives(timeout_ms).exchange(f"{self._name} {self._calls}", value)
        except CommunicatorError as error:
            raise ManagerError(str(error)) from error

    def collectives(self, timeout_ms: int | None = None) -> WithinGroup:
        """Return new collectives on the group's store, whose waits have the limit of an exchange."""
        settings = self._runtime.settings
        # One rank alone may be busy saving.
        limit_ms = timeout_ms or settings.busy_timeout_ms + self._runtime.timeouts.current.timeout_ms
        rank, ranks = settings.group_rank, settings.group_world_size
        return WithinGroup(self._connect(), rank, ranks, settings.bind_host, limit_ms, self._check_alive)

    def _connect(self) -> dist.Store:
        if self._store is None:
            settings = self._runtime.settings
            store = group_store.connect(settings)
            # The store may outlive a restart of the group. The leader's address is new each time.
            self._store = dist.PrefixStore(
                f"{settings.leader_key}/{store.get(settings.leader_key).decode()}", store
            )
        return self._store

    def _check_alive(self, failure: str) -> None:
        """After a ``failure`` the agent gets time to notice a death, which it reports with the right exit status."""
        if not self.agent_runs:
            return
        agent, end_s = self._runtime.agent, time.monotonic() + _AGENT_NOTICES_S
        while failure and not agent.lost and time.monotonic() < end_s:
            time.sleep(0.01)
        if agent.lost:
            raise ManagerError(f"this group has lost a rank: {agent.lost}")
