"""The Monarch backend for a function that returns one job for each group."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence
from typing import Any

from torchft_plus.core.config import ConfigError, RunFile
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.base import AgentCommand, Backend, BackendContext, numbered_hosts
from torchft_plus.core.launch.backends.monarch_agents import FaultFilter, logger
from torchft_plus.core.launch.backends.monarch_function import JobFunction, is_a
from torchft_plus.core.launch.backends.monarch_guard import JobGuard
from torchft_plus.core.launch.backends.monarch_job import JobContext, SlurmSubmission, Submission
from torchft_plus.core.launch.backends.monarch_kubernetes import KubernetesSubmission
from torchft_plus.core.launch.backends.scheduler_thread import SchedulerThread
from torchft_plus.core.launch.backends.slurm_status import ListedJob, list_jobs
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.policy.host_status import Allocation, HostPhase, HostStatus, Offer

_LOOK_EVERY_S = 2.0


def allocations_of(run: RunFile) -> tuple[Allocation, ...]:
    """Return the hosts of each job: those of the groups, the spares and the reserve, and then those of the workers."""
    size = run.launch.cluster.hosts_per_replica
    hosts = numbered_hosts(run, run.launch.most_hosts) + run.worker_layout.host_names
    return tuple(tuple(hosts[first : first + size]) for first in range(0, len(hosts), size))


class JobsBackend(Backend):
    """Submits a job for each allocation that the launcher requests, and ends all of them with the run.

    Args:
        function: Returns the jobs. It gets the index of the allocation.
        first_result: What it has returned for the first allocation.
        context: The run's.

    Raises:
        ConfigError: The function does not return a new job for one group, or the run sets ``launch.adopt``.
    """

    def __init__(self, function: JobFunction, first_result: object, context: BackendContext) -> None:
        run = context.run
        allocations = allocations_of(run)
        hosts = numbered_hosts(run) + run.worker_layout.host_names
        super().__init__(hosts, Offer(allocations, can_release=True, can_replace=True))
        first_jobs = {allocations[0]: function.checked(first_result, [])}
        if run.launch.cluster.adopt:
            raise ConfigError(
                f"launch.adopt is set, but the jobs from {function.name} end with this script: remove it, or pass a"
                " HostMesh."
            )
        for index, allocation in enumerate(allocations):
            if index > 0 and allocation[0] in hosts:
                first_jobs[allocation] = function.checked(function.call(index), list(first_jobs.values()))
        self._context = JobContext(
            function, FaultFilter(), JobGuard(), context.environment, run.launch.cluster.host_start_s
        )
        self._scheduler = JobScheduler(allocations, first_jobs, self._context)
        self._thread = SchedulerThread(self._scheduler, allocations, _LOOK_EVERY_S)

    def observe(self) -> Mapping[str, HostStatus]:
        return self._thread.observe()

    def request(self, allocation: Allocation) -> None:
        self._thread.request(allocation)

    def release(self, allocation: Allocation) -> None:
        self._thread.release(allocation)

    def replace(self, host: str, instance: str) -> None:
        status = self.observe().get(host)
        if status is not None and status.has_node and status.instance == instance:
            self._scheduler.avoid(host, status.node)
            self._thread.replace(host, instance)

    def start_agent(self, host: str, command: AgentCommand) -> bool:
        submission = self._scheduler.submissions.get(host)
        if submission is None or submission.agents is None:
            return False
        submission.doubt()
        return submission.agents.start(host, command)

    def admit(self, host: str) -> None:
        submission = self._scheduler.submissions.get(host)
        if submission is not None and submission.agents is not None:
            submission.agents.admit(host)

    def poll(self) -> list[Loss]:
        submissions = dict.fromkeys(self._scheduler.submissions.values())
        return [loss for one in submissions if one.agents is not None for loss in one.agents.poll()]

    def close(self, keep_agents: bool) -> None:
        """End the jobs even with ``keep_agents``, because no launcher can adopt them."""
        self._thread.close()
        self._scheduler.close()
        self._context.guard.close(deadlines.RELEASE_HOSTS_S)
        self._context.faults.close()


class JobScheduler:
    """The ``Scheduler`` of the function's jobs.

    Args:
        allocations: All that may be requested.
        first_jobs: The jobs to use for the first submissions, which were checked before the run started.
        context: The run's.
    """

    def __init__(
        self, allocations: Sequence[Allocation], first_jobs: dict[Allocation, Any], context: JobContext
    ) -> None:
        self._allocations = allocations
        self._first_jobs = first_jobs
        self._context = context
        self.submissions: Mapping[str, Submission] = {}
        """The current one of each host. The mapping is replaced and never changed, so other threads may read it."""
        self._retired: list[Submission] = []
        """Those that have yet to be ended."""
        self._avoided: dict[str, str] = {}
        """The node of each host that is being replaced."""
        self._listing: Mapping[str, ListedJob] = {}
        self._has_warned = False
        self._is_closed = threading.Event()

    def avoid(self, host: str, node: str) -> None:
        """Try to keep the host's next job off this node."""
        if node:
            self._avoided[host] = node

    def look(self) -> Mapping[str, HostStatus]:
        """See ``Scheduler``."""
        current = list(dict.fromkeys(self.submissions.values()))
        if any(isinstance(one, SlurmSubmission) and one.id for one in (*current, *self._retired)):
            self._listing = list_jobs(self._context.environment)
        self._end_retired()
        statuses: dict[str, HostStatus] = {}
        for submission in current:
            statuses |= submission.statuses(self._listing)
            if statuses[submission.hosts[0]].phase is HostPhase.GONE:
                submission.retire()
        return statuses

    def submit(self, allocation: Allocation) -> None:
        """See ``Scheduler``."""
        avoided = [self._avoided.pop(host) for host in allocation if host in self._avoided]
        try:
            job = self._first_jobs.pop(allocation, None) or self._new_job(allocation)
        except ConfigError as error:
            failed = Submission(None, allocation, self._context)
            failed.fail(str(error).rstrip("."))
            self.submissions = {**self.submissions, **dict.fromkeys(allocation, failed)}
            return
        if is_a(job, "SlurmJob"):
            submission = SlurmSubmission(job, allocation, self._context, avoided)
        elif is_a(job, "KubernetesJob"):
            submission = KubernetesSubmission(job, allocation, self._context)
        else:
            submission = Submission(job, allocation, self._context)
        self.submissions = {**self.submissions, **dict.fromkeys(allocation, submission)}
        if not self._is_closed.is_set():  # The user's function may have taken long.
            submission.submit()

    def cancel(self, allocation: Allocation) -> None:
        """See ``Scheduler``."""
        submission = self.submissions[allocation[0]]
        submission.retire()
        self._retired.append(submission)
        self.submissions = {host: one for host, one in self.submissions.items() if one is not submission}
        self._end_retired()

    def close(self) -> None:
        """End all jobs."""
        self._is_closed.set()
        submissions = [*self._retired, *dict.fromkeys(self.submissions.values())]
        for submission in submissions:
            submission.retire()
        for submission in submissions:
            submission.join()
        # On a thread, because Monarch sets no time limit on its scheduler's answer.
        ending = threading.Thread(target=_end_all, args=(submissions,), name="ending jobs", daemon=True)
        ending.start()
        ending.join(deadlines.RELEASE_HOSTS_S)
        if ending.is_alive():
            logger.warning("The scheduler is slow to end the run's jobs: check that none of them stays.")

    def _new_job(self, allocation: Allocation) -> Any:
        function = self._context.function
        in_use = [submission.job for submission in self.submissions.values()]
        return function.checked(function.call(self._allocations.index(allocation)), in_use)

    def _end_retired(self) -> None:
        for submission in list(self._retired):
            listed = self._listing.get(submission.id) if isinstance(submission, SlurmSubmission) else None
            if listed is not None and listed.is_ending:
                continue  # Its group may be saving.
            try:
                submission.end()
                self._retired.remove(submission)
            except ConfigError as error:
                if not self._has_warned:
                    logger.warning("The launcher keeps trying to end a job: %s", error)
                self._has_warned = True


def _end_all(submissions: Sequence[Submission]) -> None:
    for submission in submissions:
        try:
            submission.end()
        except ConfigError as error:
            logger.warning("A job of the run may be left, so end it yourself: %s", error)
    for submission in submissions:
        submission.await_submission()
