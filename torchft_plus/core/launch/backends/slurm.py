"""The SLURM backend, which runs each node's agent as one long job step (docs/clusters/slurm.md).

Ranks are not job steps, because SLURM cannot start a step while its controller is down, and ``srun`` exits with status 0
when a node fails.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from lighthouse.common.deadlines import launcher as deadlines
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.backends.base import AgentCommand, Backend, BackendContext, CommandBackend, agent_log
from torchft_plus.core.launch.backends.slurm_commands import STEP_OPTIONS, detach_step, query, without_job
from torchft_plus.core.launch.backends.slurm_growth import ExtraNodes
from torchft_plus.core.launch.backends.slurm_nodes import FOLDER_VARIABLE, SlurmNodesBackend
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.errands import Lookout

_STEPS_EVERY_S = 5.0


class SlurmBackend(CommandBackend):
    """Uses the nodes of an allocation as hosts. Nodes that the groups do not need are spares.

    Args:
        job: The allocation's job ID. If empty, ``SLURM_JOB_ID`` is used.
        environment: The launcher's environment.
        options: Additional options for ``srun``.
        most_extra: The most nodes to request in addition, if the run is scaled up.
        adoptable: The run folder, if the agents must outlive the launcher's job. No ``srun`` then stays in that job.

    Raises:
        ConfigError: The allocation does not exist, or SLURM does not answer.
    """

    def __init__(
        self,
        job: str,
        environment: Mapping[str, str],
        options: Sequence[str] = (),
        most_extra: int = 0,
        adoptable: Path | None = None,
    ) -> None:
        self._options = options
        self._job = job or environment.get("SLURM_JOB_ID", "")
        if not self._job.isdecimal():
            raise ConfigError(
                'launch.backend is "slurm", but there is no allocation: run this inside salloc --no-kill, set'
                " launch.slurm_job, or submit the script from `torchft-plus slurm FILE`."
            )
        self._environment = without_job(environment)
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
        self._adoptable = adoptable
        self._detached = {host for host in self.hosts if adoptable and agent_log(adoptable, host).exists()}
        """The hosts whose agents have no ``srun`` of this launcher, so that only SLURM knows whether they still run."""
        self._missed: dict[str, AgentCommand] = {}
        """Those of them that get a new agent if their step has ended."""
        self._steps = Lookout("slurm steps", self._hosts_with_steps, _STEPS_EVERY_S)

    def admit(self, host: str) -> None:
        if self._adoptable is not None and host in self.hosts:
            self._detached.add(host)
            self._missed.pop(host, None)
            self._spool.submit(
                partial(detach_step, _output_option(agent_log(self._adoptable, host))), always=True
            )

    def start_agent(self, host: str, command: AgentCommand) -> bool:
        if host in self._detached:
            self._missed[host] = command
            return False
        return super().start_agent(host, command)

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
            self._detached.discard(host)
            self._missed.pop(host, None)
        if released:
            self._update_hosts()
        return released

    def poll(self) -> list[Loss]:
        self._update_hosts()
        losses = [loss for loss in super().poll() if loss.host not in self._detached]
        if self._missed and (running := self._steps.poll(time.monotonic())) is not None:
            for host in self._missed.keys() - running:
                self._detached.remove(host)
                log = self.logs(self._missed[host].log_of(host))[0]
                losses.append(Loss(host, f"its agent's job step has ended (see {log.name})"))
            self._missed.clear()
        return losses

    def _hosts_with_steps(self) -> set[str] | None:
        """Return the hosts on which SLURM lists an agent, or None if it does not answer."""
        try:
            listed = self._query("squeue", "--noheader", "--all", "--me", "--steps", "--format=%i|%N|%j")
        except ConfigError:
            return None
        return {
            host
            for job, host, name in re.findall(r"^(\d+)\.\d+\|(.*?)\|(.*)", listed, re.MULTILINE)
            if job == self._job_of.get(host, self._job)
            and (name == f"agent-{host}" or f"--job-name={name}" in self._options)
        }

    def close(self, keep_agents: bool) -> None:
        super().close(keep_agents)
        if self._extra is not None:
            self._extra.close(keep_agents)

    def _update_hosts(self) -> None:
        if self._extra is not None and (granted := self._extra.granted()) != self._job_of:
            self._job_of, self.hosts = granted, (*self._first_hosts, *granted)

    def command(self, host: str, agent: AgentCommand) -> tuple[list[str], Mapping[str, str], bytes]:
        words = [
            *("srun", f"--jobid={self._job_of.get(host, self._job)}", f"--nodelist={host}", *STEP_OPTIONS),
            *(f"--job-name=agent-{host}", "--open-mode=append", _output_option(agent.log_of(host))),
            *self._options,
        ]
        return [*words, *agent.words(host, shared_folder=True)], without_job(agent.host_environment()), b""

    def logs(self, log: Path) -> list[Path]:
        return [log.with_suffix(".0.log"), log]

    def proves_death(self, status: int) -> bool:
        """Return False: a node that SLURM marked down may still train. Only its next agent proves that the last one exited."""
        return False

    def _query(self, *words: str, limit_s: float = deadlines.SLURM_COMMAND.s) -> str:
        return query(words, self._environment, self._job, limit_s)


def make(context: BackendContext) -> Backend:
    """Create the backend of a run in one job, or else that of an allocation. Raises ConfigError."""
    if FOLDER_VARIABLE in context.environment:
        return SlurmNodesBackend(Path(context.environment[FOLDER_VARIABLE]))
    launch = context.run.launch
    return SlurmBackend(
        launch.cluster.slurm_job,
        context.environment,
        launch.cluster.srun_options,
        launch.most_hosts * bool(launch.max_replicas),
        context.folder if launch.cluster.adopt else None,
    )


def _output_option(log: Path) -> str:
    """With %t in the name the node writes the file. Otherwise srun would, which may end before the agent."""
    return f"--output={str(log.with_suffix('')).replace('%', '%%')}.%t.log"
