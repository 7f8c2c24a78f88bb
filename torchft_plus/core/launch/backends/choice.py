"""Creates the fleet of hosts that ``launch.backend`` selects."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from pathlib import Path

from lighthouse.common.events import EventLog
from lighthouse.common.security import Security
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.backends.base import Backend
from torchft_plus.core.launch.backends.kubernetes import RUN_VARIABLE, KubernetesBackend
from torchft_plus.core.launch.backends.monarch import MonarchBackend
from torchft_plus.core.launch.backends.slurm import SlurmBackend
from torchft_plus.core.launch.backends.slurm_nodes import FOLDER_VARIABLE, SlurmNodesBackend
from torchft_plus.core.launch.backends.ssh import SshBackend
from torchft_plus.core.launch.cluster.fleet import Fleet, LocalFleet
from torchft_plus.core.launch.cluster.remote_fleet import RemoteFleet
from torchft_plus.core.launch.events.event_follower import EventFollower


def numbered_hosts(run: RunFile, count: int = 0) -> list[str]:
    """Return the names of ``count`` hosts, by default of those at the start, rounded up to whole groups.

    "host-G-N" is host N of group G.
    """
    size = run.launch.cluster.hosts_per_replica
    return [
        f"host-{group}-{number}"
        for group in range(math.ceil((count or run.launch.host_count) / size))
        for number in range(size)
    ]


def make_fleet(
    run: RunFile,
    folder: Path,
    environment: Mapping[str, str],
    security: Security,
    events: EventLog,
    follower: EventFollower,
    earlier_hosts: Sequence[str],
) -> Fleet:
    """Create a ``LocalFleet`` or a ``RemoteFleet``. Raises ConfigError."""
    if run.launch.is_local:
        return LocalFleet(run, folder, follower.environment, events, follower)
    backend = _backend(run, folder, environment, adopts=bool(earlier_hosts))
    return RemoteFleet(run, folder, environment, security, backend, follower, earlier_hosts)


def _backend(run: RunFile, folder: Path, environment: Mapping[str, str], adopts: bool) -> Backend:
    options, for_workers = run.launch.cluster, run.worker_layout.host_names
    match options.backend:
        case "slurm" if FOLDER_VARIABLE in environment:
            return SlurmNodesBackend(Path(environment[FOLDER_VARIABLE]))
        case "slurm":
            return SlurmBackend(
                options.slurm_job,
                environment,
                options.srun_options,
                run.launch.most_hosts * bool(run.launch.max_replicas),
                folder if options.adopt else None,
            )
        case "ssh":
            return SshBackend(options.hosts, options.ssh_command)
        case "kubernetes":
            return KubernetesBackend(
                numbered_hosts(run, run.launch.most_hosts) + for_workers,
                environment.get(RUN_VARIABLE, ""),
                bool(run.launch.max_replicas),
            )
        case "monarch":
            return MonarchBackend(numbered_hosts(run) + for_workers, run, adopts)
        case _:
            hosts = numbered_hosts(run)
            return Backend(hosts + for_workers, numbered_hosts(run, run.launch.most_hosts)[len(hosts) :])
