"""The Monarch backend for a fixed ``HostMesh``, which belongs to the user."""

from __future__ import annotations

import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.base import AgentCommand, Backend, BackendContext
from torchft_plus.core.launch.backends.monarch_agents import FaultFilter, MeshAgents, brief, logger
from torchft_plus.core.launch.backends.monarch_steps import REMEDY, WorkerStep, dies_with_one_host
from torchft_plus.core.launch.backends.slurm_commands import query, without_job
from torchft_plus.core.launch.backends.slurm_status import ListedJob, list_jobs, node_statuses
from torchft_plus.core.launch.background_io import BackgroundPoller
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.policy.host_status import HostPhase, HostStatus

_LIST_EVERY_S = 5.0


class MeshBackend(Backend):
    """Cannot get other hosts. It asks SLURM about those whose workers turn out to run in its jobs.

    A worker that does not answer proves nothing, because its host's agent may train on behind a broken link.

    Args:
        hosts: The host names, in the order of the mesh.
        mesh: The ``HostMesh``.
        context: With ``adopts``, the run can continue without Monarch.

    Raises:
        ConfigError: Monarch has given the mesh up.
    """

    def __init__(self, hosts: Sequence[str], mesh: Any, context: BackendContext) -> None:
        super().__init__(hosts)
        cluster = context.run.launch.cluster
        if not context.adopts:
            _check_attached(mesh, cluster.host_start_s)
        self._faults = FaultFilter()
        self._agents = MeshAgents(mesh, self.hosts, self._faults)
        self._watch = SlurmWatch(context.environment, cluster.hosts_per_replica)
        self._poller = BackgroundPoller("monarch hosts", self._look, _LIST_EVERY_S)
        self._statuses: Mapping[str, HostStatus] = {}

    def observe(self) -> Mapping[str, HostStatus]:
        if self._agents.machines and (statuses := self._poller.poll(time.monotonic())) is not None:
            self._statuses = statuses
        return self._statuses

    def start_agent(self, host: str, command: AgentCommand) -> bool:
        return self._agents.start(host, command)

    def admit(self, host: str) -> None:
        self._agents.admit(host)

    def poll(self) -> list[Loss]:
        return self._agents.poll()

    def close(self, keep_agents: bool) -> None:
        self._agents.stop(keep_agents=keep_agents)
        self._agents.join()
        self._faults.close()

    def _look(self) -> Mapping[str, HostStatus]:
        return self._watch.look(dict(self._agents.steps))


class SlurmWatch:
    """Follows the SLURM jobs of a mesh's workers, if the launcher can see them. Its calls block."""

    def __init__(self, environment: Mapping[str, str], hosts_per_replica: int) -> None:
        self._environment = without_job(environment)
        self._hosts_per_replica = hosts_per_replica
        self._restarts: dict[str, int] = {}
        """How often each job had been requeued when SLURM listed it on a worker's node."""
        self._statuses: dict[str, HostStatus] = {}
        self._has_checked_settings = False

    def look(self, steps: Mapping[str, WorkerStep]) -> Mapping[str, HostStatus]:
        """Return the status of the hosts, given the steps of their workers. A host that has gone stays so."""
        self._check_settings(steps)
        hosts_of: dict[str, list[str]] = defaultdict(list)
        for host, step in steps.items():
            if host not in self._statuses or self._statuses[host].phase is not HostPhase.GONE:
                hosts_of[step.job].append(host)
        try:
            jobs = list_jobs(self._environment) if hosts_of else {}
        except ConfigError:
            return self._statuses  # The launcher's machine need not belong to the cluster.
        for job_id, hosts in hosts_of.items():
            by_node = self._node_statuses(job_id, jobs.get(job_id), [steps[host].node for host in hosts])
            self._statuses = self._statuses | {host: by_node[steps[host].node] for host in hosts if by_node}
        return self._statuses

    def _node_statuses(self, job_id: str, job: ListedJob | None, nodes: list[str]) -> dict[str, HostStatus]:
        if job is not None and not set(job.nodes).isdisjoint(nodes):
            self._restarts.setdefault(job_id, job.restarts)
        if job_id not in self._restarts:
            return {}  # The job may be another user's, or on another cluster.
        if job is not None and job.restarts > self._restarts[job_id]:
            reason = f"job {job_id} was requeued, and the mesh cannot use its new workers"
            return {node: HostStatus(HostPhase.GONE, reason, node) for node in nodes}
        return node_statuses(job_id, job, nodes)

    def _check_settings(self, steps: Mapping[str, WorkerStep]) -> None:
        shared = next((step for step in steps.values() if step.node_count > self._hosts_per_replica), None)
        if shared is None or self._has_checked_settings:
            return
        self._has_checked_settings = True
        job_text = self._ask("write", "batch_script", shared.job, "-") + self._ask("show", "job", shared.job)
        if dies_with_one_host(shared, job_text, self._ask("show", "config")):
            logger.warning(
                "The loss of one node or worker ends all %d hosts of the mesh, because its workers are one step of"
                " SLURM job %s. %s",
                shared.node_count,
                shared.job,
                REMEDY,
            )

    def _ask(self, *words: str) -> str:
        try:
            return query(("scontrol", *words), self._environment, "", deadlines.SLURM_COMMAND_S) + "\n"
        except ConfigError:
            return ""


def _check_attached(mesh: Any, limit_s: float) -> None:
    """Raise ConfigError if Monarch has given the mesh up, which it does if a single worker does not answer."""
    try:
        mesh.initialized.get(limit_s)
    except TimeoutError:
        pass  # The launcher waits for its hosts, and says so.
    except Exception as error:
        raise ConfigError(
            f"the HostMesh cannot be used ({brief(error)}): attach to workers that are running."
        ) from error
