"""The keys of ``[launch]`` that the restart policy reads. docs/reference/restart-rules.md explains them."""

# No `from __future__ import annotations` here: load_table reads the types of the fields.

from dataclasses import dataclass
from typing import Literal

from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.tables import number

MAX_HOSTS = 100_000


@dataclass(frozen=True, kw_only=True)
class RestartOptions:
    """How soon, how often and where a group is restarted."""

    restart: Literal["group", "rank"] = "group"
    """With "rank" a rank that dies is replaced alone, and the others keep their processes."""
    standbys: int = number(0, 0)
    """With 1, each group's next incarnation is started in advance, and takes over when the current one dies."""
    standby_memory: Literal["full", "none"] | None = None
    """Whether a standby builds and warms up its model ("full"), or waits before it allocates one ("none")."""
    max_restarts: int = number(3, 0)
    """Stop restarting a group after this many consecutive restarts in which it contributed to no new step."""
    finish_timeout_s: float = number(14_400.0, 0, above=True)
    """Seconds that a script may take after its last step, for example to save, evaluate or upload."""
    evicted_timeout_s: float | None = number(None, 0)
    """Seconds without progress after which a group outside the quorum is killed. By default ``timeout_ms``; 0: never."""
    hang_timeout_s: float | None = number(None, 0)
    """The same for a stuck group that may hold the only state. By default twice ``busy_timeout_ms``; 0: never."""
    max_failed_audits: int = number(2, 1)
    """A host whose group has failed this many audits is excluded permanently."""
    restart_delay_ms: int = number(100, 0)
    """Delay of the second consecutive restart. The first is immediate, and each further delay doubles."""
    restart_delay_max_ms: int = number(30_000, 0)
    failure_window_s: float = number(3600.0, 0, above=True)
    """The time window, in seconds, in which the next three limits count failures."""
    max_group_failures: int = number(20, 1)
    """Above this number of failures, a group's restarts are delayed even if it makes progress between them."""
    max_host_failures: int = number(3, 1)
    """Above this number of failures, a host is excluded for a while, provided that a spare is free."""
    max_run_failures: int = number(0, 0)
    """Above this number of failures in all groups together, the run ends. 0 means no limit."""
    spare_hosts: int = number(0, 0, most=MAX_HOSTS)
    """Number of hosts that are kept free as replacements. On one machine, each is another slice of the GPUs."""
    host_wait_s: float = number(1800.0, 0, above=True)
    """Seconds that a group waits for its lost host, or for a spare, before the run goes on without it. A queue does not count."""
    host_check: tuple[str, ...] = ()
    """A command that must exit with status 0 on a host before a group starts there."""
    host_check_timeout_s: float = number(300.0, 0, above=True)
    successor_timeout_s: float = number(1800.0, 0)
    """Seconds that a successor may take to start and catch up. With 0, groups get no successors."""
    notice_command: tuple[str, ...] = ()
    """A command that each host's agent polls. It exits with status 0 if the host is about to be taken away."""
    notice_every_s: float = number(5.0, 0, above=True)
    notice_s: float = number(120.0, 0, above=True)
    """Seconds from a notice to the loss of the host, unless the command prints them."""
    on_slow: Literal["report", "replace", "evict"] = "report"
    """With "replace" a slow group moves to spare hosts. With "evict" it is otherwise removed, if that speeds the run up."""
    slow_after_s: float = number(60.0, 0, above=True)
    """How long a group must have been slow before ``on_slow`` applies."""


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
        raise ConfigError("launch.standby_memory applies only with launch.standbys = 1: remove it.")
    if options.restart == "rank" and options.standbys:
        raise ConfigError(
            'launch.restart = "rank" keeps the ranks that launch.standbys would replace: remove one of the two.'
        )
    if options.restart == "rank" and ranks == 1:
        raise ConfigError('launch.restart = "rank" needs launch.ranks_per_replica of 2 or more: remove it.')
    if options.host_check and (not options.host_check[0] or "\0" in "".join(options.host_check)):
        raise ConfigError('launch.host_check is not a command: write it as ["program", "argument", ...].')
    if options.notice_command and (not options.notice_command[0] or "\0" in "".join(options.notice_command)):
        raise ConfigError('launch.notice_command is not a command: write it as ["program", "argument", ...].')
    if options.spare_hosts and not has_hosts:
        raise ConfigError(
            "launch.spare_hosts needs launch.gpus_per_rank, because on one machine a host is a slice of the GPUs."
        )
