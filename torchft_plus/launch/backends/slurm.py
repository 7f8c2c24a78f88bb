"""The SLURM backend, which runs each node's agent as one long job step (docs/clusters/slurm.md).

Ranks are not job steps, because SLURM cannot start a step while its controller is down, and ``srun`` exits with status 0
when a node fails.
"""

from __future__ import annotations

import re
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from lighthouse.common.deadlines import launcher as deadlines
from torchft_plus.config import ConfigError
from torchft_plus.launch.backends.base import AgentCommand, CommandBackend
from torchft_plus.launch.backends.slurm_growth import ExtraNodes
from torchft_plus.launch.cluster.fleet import Loss


class SlurmBackend(CommandBackend):
    """Uses the nodes of an allocation as hosts. Nodes that the groups do not need are spares.

    Args:
        job: The allocation's job ID. If empty, ``SLURM_JOB_ID`` is used.
        environment: The launcher's environment.
        options: Additional options for ``srun``.
        most_extra: The most nodes to request in addition, if the run is scaled up.

    Raises:
        ConfigError: The allocation does not exist, or SLURM does not answer.
    """

    def __init__(
        self, job: str, environment: Mapping[str, str], options: Sequence[str] = (), most_extra: int = 0
    ) -> None:
        self._options = options
        self._job = job or environment.get("SLURM_JOB_ID", "")
        if not self._job.isdecimal():
            raise ConfigError(
                'launch.backend is "slurm", but there is no allocation: run this inside salloc --no-kill, set'
                " launch.slurm_job, or submit the script from `torchft-plus slurm FILE`."
            )
        self._environment = _without_job(environment)
        nodes = self._query("squeue", "--noheader", "--states=RUNNING", "--format=%N", "--jobs", self._job)
        if not nodes:
            raise ConfigError(
                f"the SLURM job {self._job} is not running: set launch.slurm_job to the ID of a running job."
            )
        super().__init__(self._query("scontrol", "show", "hostnames", nodes).split())
        address = re.search(
            r"NodeAddr=(\S+)", self._query("scontrol", "--oneliner", "show", "node", self.hosts[0])
        )
        self.neighbour = address[1] if address else self.hosts[0]
        self._first_hosts, self._most_extra, self.can_grow = self.hosts, most_extra, most_extra > 0
        self._extra = ExtraNodes(self._job, self._query) if self.can_grow else None
        self._job_of: dict[str, str] = {}
        """The job of each additional node in ``hosts``."""
        self._update_hosts()

    def acquire(self, count: int) -> None:
        if self._extra is not None:
            self._extra.wanted = min(self._most_extra, len(self._job_of) + count)

    def release(self, spares: Sequence[str], most: int) -> list[str]:
        """Cancel the jobs of additional nodes. The first allocation stays whole."""
        if self._extra is None:
            return []
        released = [host for host in spares if host in self._job_of][:most]
        for host in released:
            self._extra.cancel(self._job_of[host])
        if released:
            self._update_hosts()
        return released

    def poll(self) -> list[Loss]:
        self._update_hosts()
        return super().poll()

    def close(self, keep_agents: bool) -> None:
        super().close(keep_agents)
        if self._extra is not None:
            self._extra.close(keep_agents)

    def _update_hosts(self) -> None:
        if self._extra is not None and (granted := self._extra.granted()) != self._job_of:
            self._job_of, self.hosts = granted, (*self._first_hosts, *granted)

    def command(self, host: str, agent: AgentCommand) -> tuple[list[str], Mapping[str, str], bytes]:
        stem = str(agent.log_of(host).with_suffix(""))
        words = [
            *(
                "srun",
                f"--jobid={self._job_of.get(host, self._job)}",
                f"--nodelist={host}",
                "--nodes=1",
                "--ntasks=1",
            ),
            # Without this, a step waits for the CPUs of its predecessor, which SLURM may still list.
            "--overlap",
            *("--mpi=none", "--cpu-bind=none", "--export=ALL", f"--job-name=agent-{host}"),
            # With %t in the name the node writes the file. Otherwise srun would, which may die before the agent.
            *("--input=none", "--open-mode=append", f"--output={stem.replace('%', '%%')}.%t.log"),
            *self._options,
        ]
        return [*words, *agent.words(host, shared_folder=True)], _without_job(agent.host_environment()), b""

    def logs(self, log: Path) -> list[Path]:
        return [log.with_suffix(".0.log"), log]

    def proves_death(self, status: int) -> bool:
        """Return False: a node that SLURM marked down may still train. Only its next agent proves that the last one exited."""
        return False

    def _query(self, *words: str, limit_s: float = deadlines.SLURM_COMMAND.s) -> str:
        try:
            done = subprocess.run(
                words,
                env=self._environment,
                capture_output=True,
                text=True,
                timeout=limit_s,
            )
        except (OSError, subprocess.TimeoutExpired) as error:
            raise ConfigError(
                f'launch.backend is "slurm", but {words[0]} could not be run: {error}.'
            ) from error
        if done.returncode:
            message = " ".join(done.stderr.split())
            raise ConfigError(f"{words[0]} failed for SLURM job {self._job}: {message}.")
        return done.stdout.strip()


def _without_job(environment: Mapping[str, str]) -> dict[str, str]:
    """Drop the variables from which ``srun`` would inherit the resource requests of the launcher's own job."""
    return {
        name: value
        for name, value in environment.items()
        if name == "SLURM_CONF" or not name.startswith(("SLURM_", "SRUN_"))
    }
