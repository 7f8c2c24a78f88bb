"""The keys of ``[launch]`` that the restart policy reads. docs/operations.md explains them."""

# No `from __future__ import annotations` here: strict_table reads the types of the fields.

from dataclasses import dataclass
from typing import Literal

from torchft_plus.config.strict_table import ConfigError, number

MAX_HOSTS = 100_000


@dataclass(frozen=True, kw_only=True)
class RestartOptions:
    """How soon, how often and where a group is started again."""

    restart: Literal["group", "rank"] = "group"
    """With "rank" a rank that dies is replaced alone, and the others keep their processes."""
    standbys: int = number(0, 0)
    """With 1, the next life of each group is built beforehand, and takes over when the present one dies."""
    standby_memory: Literal["full", "none"] | None = None
    """Whether a standby builds and warms its model, or stops before it has one."""
    max_restarts: int = number(3, 0)
    """Restarts of a group in a row without a new contributed step between them; after that it is given up."""
    max_failed_audits: int = number(2, 1)
    """A host whose group has been outvoted in so many audits is left out for good."""
    restart_delay_ms: int = number(100, 0)
    """The first restart comes at once. The second in a row waits so long, and each further one twice as long."""
    restart_delay_max_ms: int = number(30_000, 0)
    failure_window_s: float = number(3600.0, 0, above=True)
    """The next three budgets count the failures of the last so many seconds."""
    max_group_failures: int = number(20, 1)
    """With more, the restarts of a group are delayed although it makes progress between them."""
    max_host_failures: int = number(3, 1)
    """A host with more is left out for a time, if a spare is free."""
    max_run_failures: int = number(0, 0)
    """With more in all groups together the run ends; 0: no limit."""
    spare_hosts: int = number(0, 0, most=MAX_HOSTS)
    """Places for a group that are kept free. On one machine each is a further slice of the GPUs."""
    host_wait_s: float = number(1800.0, 0, above=True)
    """A group whose host is lost waits so long for it, or for a spare, before it is given up."""


def check_restarts(options: RestartOptions, replicas: int, ranks: int, has_hosts: bool) -> None:
    """Raise ConfigError if the keys contradict each other, or the rest of ``[launch]``."""
    if options.restart_delay_max_ms < options.restart_delay_ms:
        raise ConfigError(
            f"launch.restart_delay_max_ms ({options.restart_delay_max_ms}) is below launch.restart_delay_ms"
            f" ({options.restart_delay_ms}): raise it."
        )
    if options.standbys > 1:
        raise ConfigError(
            f"launch.standbys is {options.standbys}, but a group has at most one: write 0 or 1."
        )
    if options.standbys and replicas == 1:
        raise ConfigError(
            "launch.standbys needs launch.replicas of 2 or more, because a standby gets its state from another group."
        )
    if options.standby_memory and not options.standbys:
        raise ConfigError("launch.standby_memory only makes sense with launch.standbys = 1: remove it.")
    if options.restart == "rank" and options.standbys:
        raise ConfigError(
            'launch.restart = "rank" keeps the ranks that launch.standbys would replace: remove one of the two.'
        )
    if options.restart == "rank" and ranks == 1:
        raise ConfigError('launch.restart = "rank" needs launch.ranks_per_replica of 2 or more: remove it.')
    if options.spare_hosts and not has_hosts:
        raise ConfigError(
            "launch.spare_hosts needs launch.gpus_per_rank, because on one machine a host is a slice of the GPUs."
        )
