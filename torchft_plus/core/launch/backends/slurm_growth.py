"""The jobs of a run in an allocation. SLURM cannot enlarge a running job, so each additional node is a job of its own.

Such a job copies the first allocation's options in ``_INHERITED``, and its remaining time. Its name tells which host it
backs, so that the next launcher finds it again.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Collection, Mapping

from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.slurm_commands import query
from torchft_plus.core.launch.backends.slurm_status import (
    ListedJob,
    host_statuses,
    job_status,
    list_jobs,
    node_statuses,
)
from torchft_plus.core.launch.policy.host_status import Allocation, Cause, HostPhase, HostStatus

logger = logging.getLogger(__name__)

_INHERITED = {
    "Partition": "--partition",
    "Account": "--account",
    "QOS": "--qos",
    "Reservation": "--reservation",
    "Features": "--constraint",
    "MinMemoryNode": "--mem",
    "TresPerNode": "--gres",
}
_HOLD = """\
while sleep 30; do jobs=$(squeue --noheader --all --me --format=%A) || continue; echo "$jobs" | grep -qx {job} || break; done
scancel --signal=TERM $(scontrol --all --oneliner show step "$SLURM_JOB_ID" | grep -oE '^StepId=[0-9]+[.][0-9]+' | cut -d= -f2)
sleep {grace_s}
"""
"""Holds a node until the first allocation has ended and the node's group has had time to save, even without a launcher."""


def extra_jobs_pattern(job: str) -> str:
    """Return an extended regular expression for the names of the jobs that add nodes to ``job``."""
    return f"{_prefix(job)}-[0-9]+"


def _prefix(job: str) -> str:
    return f"torchft-plus-more-{job}"


def inherited_options(description: str) -> list[str]:
    """Return the ``sbatch`` options that request a node like those in the output of ``scontrol show job``."""
    options: list[str] = []
    for key, flag in _INHERITED.items():
        found = re.search(rf"(?:^|\s){key}=(\S+)", description)
        if found and found[1] != "(null)":
            value = re.sub("gres[:/]", "", found[1]).replace("=", ":") if flag == "--gres" else found[1]
            options.append(f"{flag}={value}")
    return options


class RunJobs:
    """The ``Scheduler`` of the first allocation and the additional nodes.

    Args:
        job: The ID of the first allocation.
        environment: The environment of SLURM's commands.
        most_extra: The number of additional hosts that may be requested.
        grace_s: The time that a group may take to save.
        used_hosts: The hosts on which an earlier launcher has started agents.

    Raises:
        ConfigError: The job is not running, or SLURM does not answer.
    """

    def __init__(
        self,
        job: str,
        environment: Mapping[str, str],
        most_extra: int,
        grace_s: int,
        used_hosts: Collection[str] = (),
    ) -> None:
        self._job = job
        self._environment = environment
        self._grace_s = grace_s
        self._job_names = {f"extra-{number}": f"{_prefix(job)}-{number}" for number in range(most_extra)}
        self.reserve = tuple((host,) for host in self._job_names)
        self._listed = list_jobs(environment)
        if job_status(job, self._listed.get(job)).phase is not HostPhase.RUNNING:
            raise ConfigError(
                f"the SLURM job {job} is not running: set launch.slurm_job to the ID of a running job."
            )
        self.nodes = self._listed[job].nodes
        """Those that the first allocation has at this launcher's start."""
        self._lost_nodes = sorted(set(used_hosts) - set(self.nodes) - self._job_names.keys())
        self._job_of: dict[str, str] = {}
        self._refusals: dict[str, HostStatus] = {}
        self._options: list[str] = []
        """What a new job inherits. It is read once for all submissions between two listings."""
        self._has_submitted = False

    def look(self) -> dict[str, HostStatus]:
        """Return the status of the first allocation's nodes, and of each additional host that has a job."""
        self._listed = list_jobs(self._environment)
        self._options = []
        statuses = node_statuses(self._job, self._listed.get(self._job), [*self.nodes, *self._lost_nodes])
        by_name = {extra.name: extra for extra in self._extra_jobs()}
        for host, name in self._job_names.items():
            if name in by_name:  # It may be an earlier launcher's, or one whose sbatch has timed out.
                self._job_of[host] = by_name[name].id
                self._refusals.pop(host, None)
        for host, job in self._job_of.items():
            statuses |= host_statuses(job, self._listed.get(job), [host])
        return statuses | self._refusals

    def submit(self, allocation: Allocation) -> None:
        """Submit the job of an additional host."""
        (host,) = allocation
        first = job_status(self._job, self._listed.get(self._job))
        if not first.has_node:
            # No request can help, because the additional jobs end with the first.
            self._refusals[host] = HostStatus(HostPhase.GONE, first.reason, cause=Cause.CANCELLED)
            return
        own = ("--nodes=1", "--exclusive", "--no-requeue", "--output=/dev/null")
        name = f"--job-name={self._job_names[host]}"
        hold = _HOLD.format(job=self._job, grace_s=self._grace_s)
        options = self._inherited()
        self._has_submitted = True
        try:
            printed = self._query("sbatch", "--parsable", *own, name, *options, f"--wrap={hold}")
        except ConfigError as error:
            self._refusals[host] = HostStatus(HostPhase.GONE, str(error).rstrip("."), cause=Cause.FAILED)
            return
        self._job_of[host] = printed.rpartition("\n")[2].partition(";")[0]

    def cancel(self, allocation: Allocation) -> None:
        """Cancel the job of an additional host. One that is ending already keeps its time to save."""
        (host,) = allocation
        name = self._job_names[host]
        if jobs := [extra.id for extra in self._extra_jobs() if extra.name == name]:
            self._query("scancel", "--quiet", *jobs)
        self._job_of.pop(host, None)
        self._refusals.pop(host, None)

    def cancel_extra_jobs(self) -> None:
        """Give all additional nodes back, without waiting long for SLURM."""
        limit_s = deadlines.RELEASE_HOSTS_S
        try:
            if self._has_submitted:
                self._listed = list_jobs(self._environment, limit_s)
            if jobs := [extra.id for extra in self._extra_jobs()]:
                query(["scancel", "--quiet", *jobs], self._environment, self._job, limit_s)
        except ConfigError as error:
            logger.warning("The jobs named %s-* end with job %s: %s", _prefix(self._job), self._job, error)

    def _extra_jobs(self) -> list[ListedJob]:
        """Return those of the last listing that have not ended."""
        pattern = re.compile(extra_jobs_pattern(self._job))
        return [job for job in self._listed.values() if pattern.fullmatch(job.name) and not job.has_ended]

    def _inherited(self) -> list[str]:
        if not self._options:
            description = self._query("scontrol", "--all", "--oneliner", "show", "job", self._job)
            time_left = self._query("squeue", "--noheader", "--all", "--format=%L", f"--jobs={self._job}")
            self._options = [*inherited_options(description), f"--time={time_left}"]
        return self._options

    def _query(self, *words: str) -> str:
        return query(words, self._environment, self._job, deadlines.SLURM_COMMAND_S)
