"""The SLURM backend, which runs each node's agent as one long job step (docs/clusters/slurm.md).

Ranks are not job steps, because SLURM cannot start a step while its controller is down, and ``srun`` exits with status 0
when a node fails.
"""

from __future__ import annotations

import contextlib
import ipaddress
import math
import re
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from lighthouse.common import strict_paths
from lighthouse.common.addresses import route_to
from lighthouse.common.buckets import is_on_bucket
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.base import (
    AgentCommand,
    Backend,
    BackendContext,
    CommandBackend,
    agent_log,
)
from torchft_plus.core.launch.backends.scheduler_thread import SchedulerThread
from torchft_plus.core.launch.backends.slurm_commands import STEP_OPTIONS, detach_step, query, without_job
from torchft_plus.core.launch.backends.slurm_growth import RunJobs
from torchft_plus.core.launch.backends.slurm_nodes import FOLDER_VARIABLE, SlurmNodesBackend, check_orders
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.host.main import leave_grace_s
from torchft_plus.core.launch.policy.host_status import Allocation, HostStatus, Offer

_LIST_EVERY_S = 5.0


class SlurmBackend(CommandBackend):
    """Uses the nodes of an allocation as fixed hosts, and offers more under the names "extra-N".

    Nodes that the groups do not need are spares.

    Args:
        job: The allocation's job ID. If empty, ``SLURM_JOB_ID`` is used.
        environment: The launcher's environment.
        options: Additional options for ``srun``.
        most_extra: The most nodes to request in addition.
        adoptable: The run folder, if the agents must outlive the launcher's job. No ``srun`` then stays in that job.
        grace_s: The time that a group may take to save.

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
        grace_s: int = 0,
    ) -> None:
        job = job or environment.get("SLURM_JOB_ID", "")
        if not job.isdecimal():
            raise ConfigError(
                'launch.backend is "slurm", but there is no allocation: run this inside salloc --no-kill, set'
                " launch.slurm_job, or submit the script from `torchft-plus slurm FILE`."
            )
        environment = without_job(environment)
        self._options = options
        self._adoptable = adoptable
        self._detached = _hosts_with_logs(adoptable) if adoptable else set[str]()
        """The hosts whose agents have no ``srun`` of this launcher.

        SLURM may hide their steps. So if one is silent, another agent is started, which exits if the first still lives.
        """
        self._jobs = RunJobs(job, environment, most_extra, grace_s, self._detached)
        super().__init__(self._jobs.nodes, Offer(self._jobs.reserve, can_release=True))
        self.neighbour = _neighbour(self.hosts, environment) or Backend.neighbour
        self._started_on: dict[str, HostStatus] = {}
        """The status of each host when its last agent was started."""
        self._scheduler = SchedulerThread(self._jobs, self._jobs.reserve, _LIST_EVERY_S)

    def observe(self) -> Mapping[str, HostStatus]:
        return self._scheduler.observe()

    def request(self, allocation: Allocation) -> None:
        if not self.observe()[allocation[0]].is_held:
            self._detached.difference_update(allocation)
        self._scheduler.request(allocation)

    def release(self, allocation: Allocation) -> None:
        self._scheduler.release(allocation)

    def admit(self, host: str) -> None:
        if self._adoptable is not None and host in self.observe():
            self._detached.add(host)
            self._io_queue.submit(
                partial(detach_step, _output_option(agent_log(self._adoptable, host))), always=True
            )

    def start_agent(self, host: str, command: AgentCommand) -> bool:
        status = self.observe().get(host)
        if status is None or not status.has_node:
            return False
        self._started_on[host] = status
        return super().start_agent(host, command)

    def poll(self) -> list[Loss]:
        # Such an srun was detached, has met a living agent, or has not reached the node. None of that shows a death.
        return [loss for loss in super().poll() if loss.host not in self._detached]

    def close(self, keep_agents: bool) -> None:
        self._scheduler.close()
        super().close(keep_agents)
        if not keep_agents:
            self._jobs.cancel_extra_jobs()

    def command(self, host: str, agent: AgentCommand) -> tuple[list[str], Mapping[str, str], bytes]:
        status = self._started_on[host]
        job = status.instance.partition(".")[0]
        log = agent.log_of(host)
        mode = "truncate" if is_on_bucket(log) else "append"
        words = [
            *("srun", f"--jobid={job}", f"--nodelist={status.node}", *STEP_OPTIONS),
            *(f"--job-name=agent-{host}", f"--open-mode={mode}", _output_option(log)),
            *self._options,
        ]
        return [*words, *agent.words(host, shared_folder=True)], without_job(agent.host_environment()), b""

    def logs(self, log: Path) -> list[Path]:
        return [log.with_suffix(".0.log"), log]

    def proves_death(self, status: int) -> bool:
        """Return False: a node that SLURM marked down may still train. Only its next agent proves that the last one exited."""
        return False


def make(context: BackendContext) -> Backend:
    """Create the backend of a run in one job, or else that of an allocation. Raises ConfigError."""
    if FOLDER_VARIABLE in context.environment:
        folder = Path(context.environment[FOLDER_VARIABLE])
        check_orders(folder, context)
        return SlurmNodesBackend(folder)
    launch = context.run.launch
    return SlurmBackend(
        launch.cluster.slurm_job,
        context.environment,
        launch.cluster.srun_options,
        launch.most_hosts * bool(launch.max_replicas),
        context.folder if launch.cluster.adopt else None,
        math.ceil(leave_grace_s(context.run)),
    )


def _output_option(log: Path) -> str:
    """Return srun's option for an agent's log.

    With %t in the name the node writes the file. Otherwise srun would, which may end before the agent.
    """
    return f"--output={str(log.with_suffix('')).replace('%', '%%')}.%t.log"


def _hosts_with_logs(folder: Path) -> set[str]:
    """Return the hosts on which an agent of this run has begun to run."""
    logs = strict_paths.glob(agent_log(folder, "").parent, "agent-*.0.log")
    return {log.name.removeprefix("agent-").removesuffix(".0.log") for log in logs}


def _neighbour(nodes: Sequence[str], environment: Mapping[str, str]) -> str:
    """Return the address of a node, or an empty string if none is known."""
    with contextlib.suppress(ConfigError):  # PrivateData=nodes denies this.
        words = ("scontrol", "--all", "--oneliner", "show", "node", nodes[0])
        if address := re.search(r"NodeAddr=(\S+)", query(words, environment, "", deadlines.SLURM_COMMAND_S)):
            return address[1]
    # The launcher may run on the first node, whose own name may stand for its loopback interface.
    for node in nodes[:2]:
        with contextlib.suppress(OSError, ValueError):
            if not ipaddress.ip_address(route_to(node, 9)).is_loopback:
                return node
    return ""
