"""The ``[[launch.workers]]`` entries of a run file, and where their workers run. docs/reinforcement-learning.md explains them."""

# No `from __future__ import annotations` here: load_table reads the types of the fields.

import re
from collections.abc import Sequence
from dataclasses import dataclass, field

from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.tables import number

MAX_WORKERS = 10_000


@dataclass(frozen=True, kw_only=True)
class WorkerPool:
    """One entry: processes that run the same command beside the groups, in no quorum."""

    name: str = ""
    count: int = number(1, 1, most=MAX_WORKERS)
    command: tuple[str, ...] = ()
    env: dict[str, str] = field(default_factory=dict[str, str])
    hosts: int = number(0, 0, most=MAX_WORKERS)
    """Number of hosts for this pool alone. With 0, its workers are spread over the hosts of the groups."""
    gpus: int | None = number(None, 0)
    """Number of GPUs that each worker has to itself. By default it sees all GPUs of its host."""
    max_restarts: int = number(5, 0)
    """A worker that fails more often than this within ``launch.failure_window_s`` is given up."""

    @property
    def names(self) -> list[str]:
        """The names of the pool's workers."""
        return [f"{self.name}_{index}" for index in range(self.count)]


@dataclass(frozen=True, slots=True)
class WorkerLayout:
    """Divides hosts and GPUs among the pools. A *slot* is the place of one worker on a host.

    Args:
        pools: the checked entries.
        group_hosts: the number of hosts that run groups at the start, or 0 if everything runs on one machine.
        rank_gpus: the number of GPUs that the ranks take on each such host, or on the one machine.
    """

    pools: Sequence[WorkerPool]
    group_hosts: int
    rank_gpus: int

    @property
    def dedicated(self) -> list[WorkerPool]:
        """The pools that have their own hosts."""
        return [pool for pool in self.pools if pool.hosts and self.group_hosts]

    @property
    def beside_groups(self) -> list[WorkerPool]:
        """The pools that share the hosts of the groups."""
        return [pool for pool in self.pools if not (pool.hosts and self.group_hosts)]

    @property
    def host_names(self) -> list[str]:
        """The generated names of the dedicated hosts, in the order of the pools."""
        return [f"host-{pool.name}-{index}" for pool in self.dedicated for index in range(pool.hosts)]

    @property
    def gpus_per_group_host(self) -> int:
        """The GPUs of the ranks and of the workers beside them."""
        return self.rank_gpus + sum(map(self.gpus_per_host, self.beside_groups))

    @property
    def most_gpus(self) -> int:
        """The GPUs that each host needs if all hosts are alike."""
        return max([self.gpus_per_group_host, *map(self.gpus_per_host, self.dedicated)])

    def slots(self, pool: WorkerPool) -> int:
        """Return how many of the pool's workers fit on one host."""
        return -(-pool.count // (pool.hosts or self.group_hosts)) if self.group_hosts else pool.count

    def gpus_per_host(self, pool: WorkerPool) -> int:
        """Return the GPUs of all the pool's slots on one host."""
        return self.slots(pool) * (pool.gpus or 0)

    def first_gpu(self, pool: WorkerPool, slot: int) -> int:
        """Return the index of a slot's first GPU. The ranks come first, and then the pools in their order."""
        first = slot * (pool.gpus or 0)
        shared = self.beside_groups
        if pool not in shared:
            return first
        return self.rank_gpus + sum(map(self.gpus_per_host, shared[: shared.index(pool)])) + first


def check_workers(pools: Sequence[WorkerPool]) -> None:
    """Raise ConfigError unless each entry has a command and a distinct name."""
    taken = {"replica"}
    for index, pool in enumerate(pools):
        where = f"launch.workers[{index}]"
        if not re.fullmatch(r"[a-z](\w{0,30}[a-z0-9])?", pool.name, re.ASCII) or not pool.name.islower():
            raise ConfigError(
                f"{where}.name is {pool.name!r}, expected up to 32 lowercase letters, digits and inner underscores,"
                ' starting with a letter, such as "rollout".'
            )
        if pool.name in taken:
            raise ConfigError(f"{where}.name is {pool.name!r}, which is already in use: choose another.")
        taken.add(pool.name)
        if not pool.command or any("\0" in word for word in pool.command):
            raise ConfigError(f'{where}.command must name a program, such as ["python", "worker.py"].')
        if pool.hosts > pool.count:
            raise ConfigError(
                f"{where}.hosts is {pool.hosts}, but the pool has only count = {pool.count} workers: lower it."
            )
        check_variables(pool.env, f"{where}.env")
    if (total := sum(pool.count for pool in pools)) > MAX_WORKERS:
        raise ConfigError(f"launch.workers has {total} workers in all, but the limit is {MAX_WORKERS}.")


def check_variables(variables: dict[str, str], key: str) -> None:
    """Raise ConfigError if a process cannot be started with these environment variables."""
    for name, value in variables.items():
        if not name or "=" in name or "\0" in name + value:
            shown = re.sub("=.*", "=...", name, flags=re.DOTALL)  # What follows may be a secret.
            raise ConfigError(
                f"{key} has {shown!r}, which cannot be an environment variable: give it a name"
                ' without "=", and a value without NUL characters.'
            )
