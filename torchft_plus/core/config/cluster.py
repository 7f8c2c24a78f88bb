"""The keys of ``[launch]`` that control where groups run. docs/clusters/README.md explains them."""

# No `from __future__ import annotations` here: load_table reads the types of the fields.

import re
from dataclasses import dataclass

from lighthouse.common.addresses import is_address
from torchft_plus.core.config.backends import BACKENDS, BackendName, BackendTraits
from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.tables import number


@dataclass(frozen=True, kw_only=True)
class ClusterOptions:
    """The hosts of a run, how their agents are started, and how the agents reach the launcher."""

    backend: BackendName = "local"
    hosts_per_replica: int = number(1, 1)
    """Number of hosts over which the ranks of a group are spread evenly."""
    bind: str = "0.0.0.0:0"
    """Where the launcher listens for agents."""
    address: str = ""
    """The launcher's host name or address, for the agents. Defaults to its address on the route to the first host."""
    adopt: bool = False
    """If ``folder`` holds a run whose launcher has died, take over its running groups."""
    host_start_s: float = number(300.0, 0, above=True)
    """A host whose agent has not connected within this many seconds is replaced by a spare."""
    hosts: tuple[str, ...] = ()
    ssh_command: tuple[str, ...] = ()
    slurm_job: str = ""
    """The job id of the hosts' allocation. Defaults to the job in which the launcher runs."""
    srun_options: tuple[str, ...] = ()
    """Additional options for the ``srun`` that starts each agent, such as those of a container plugin."""
    host_python: str = ""
    """The interpreter of the agents under SLURM, ssh and Monarch. Defaults to the launcher's own."""
    monarch_hosts: str = ""
    """A function, as "package.module:name", that returns a group's Monarch job or a ``HostMesh``; by default all run here."""

    @property
    def traits(self) -> BackendTraits:
        """The traits of ``backend``."""
        return BACKENDS[self.backend]


def check_cluster(options: ClusterOptions, ranks_per_replica: int, hosts_wanted: int, folder: str) -> None:
    """Raise ConfigError if the keys contradict each other, or the rest of ``[launch]``."""
    if ranks_per_replica % options.hosts_per_replica:
        raise ConfigError(
            f"launch.ranks_per_replica ({ranks_per_replica}) counts the ranks on all hosts of a group, so it must be a"
            f" multiple of launch.hosts_per_replica ({options.hosts_per_replica})."
        )
    if not options.traits.factory and (options.hosts_per_replica > 1 or options.adopt):
        key = "adopt" if options.adopt else "hosts_per_replica"
        raise ConfigError(
            f'launch.{key} needs hosts, and launch.backend is "{options.backend}": name another backend.'
        )
    if options.adopt and not folder:
        raise ConfigError("launch.adopt needs launch.folder, where the next launcher finds the run: set it.")
    if not is_address(options.bind, least_port=0):
        raise ConfigError(f"launch.bind is {options.bind!r}, expected host:port with a port from 0 to 65535.")
    _check_backend_keys(options)
    for option in options.srun_options:
        if not option.startswith("-"):
            raise ConfigError(
                f"launch.srun_options has {option!r}, expected one word per option, such as --cpu-bind=none."
            )
    for host in options.hosts:
        if not re.fullmatch(r"[A-Za-z0-9_][A-Za-z0-9_.:@-]{0,127}", host):
            raise ConfigError(f"launch.hosts has {host!r}, expected an ssh destination such as user@node1.")
    if len(set(options.hosts)) < len(options.hosts):
        raise ConfigError(
            "launch.hosts names a host twice, but each host runs only one group: remove the duplicate."
        )
    if "hosts" in options.traits.keys and len(options.hosts) < hosts_wanted:
        raise ConfigError(
            f"launch.hosts has {len(options.hosts)} hosts, but the workers' hosts + replicas x hosts_per_replica +"
            f" spare_hosts is {hosts_wanted}: add more hosts."
        )
    if options.monarch_hosts and not re.fullmatch(r"[\w.]+:\w+", options.monarch_hosts):
        raise ConfigError(
            f'launch.monarch_hosts is {options.monarch_hosts!r}, expected "package.module:function".'
        )


def _check_backend_keys(options: ClusterOptions) -> None:
    for key in dict.fromkeys(key for traits in BACKENDS.values() for key in traits.keys):
        if getattr(options, key) and key not in options.traits.keys:
            *others, last = (f'"{name}"' for name, traits in BACKENDS.items() if key in traits.keys)
            names = f"{', '.join(others)} or {last}" if others else last
            raise ConfigError(f"launch.{key} applies only to launch.backend = {names}: remove it.")
