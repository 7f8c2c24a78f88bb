"""The backend for agents that the user starts with ``torchft-plus agent`` (docs/clusters/hosts.md)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from torchft_plus.core.launch.backends.base import Backend, BackendContext, numbered_hosts
from torchft_plus.core.launch.policy.host_status import Allocation, HostPhase, HostStatus, Offer


class AgentsBackend(Backend):
    """Waits for its hosts. Those of ``reserve`` become part of the run when it needs them, or their agents connect."""

    def __init__(self, hosts: Sequence[str], reserve: Sequence[str]) -> None:
        super().__init__(hosts, Offer(tuple((host,) for host in reserve)))
        self._unused = dict.fromkeys(reserve, HostStatus(HostPhase.RELEASED))

    def observe(self) -> Mapping[str, HostStatus]:
        return self._unused

    def request(self, allocation: Allocation) -> None:
        for host in allocation:
            self.admit(host)

    def admit(self, host: str) -> None:
        if host in self._unused:
            self._unused = {other: status for other, status in self._unused.items() if other != host}


def make(context: BackendContext) -> Backend:
    """Create the backend."""
    run = context.run
    hosts = numbered_hosts(run)
    reserve = numbered_hosts(run, run.launch.most_hosts)[len(hosts) :]
    return AgentsBackend(hosts + run.worker_layout.host_names, reserve)
