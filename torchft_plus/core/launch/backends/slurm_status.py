"""Translates what ``squeue`` says of the user's jobs into ``HostStatus``. Only ``list_jobs`` is not pure.

A user sees their own jobs at every site, also in a hidden partition or with ``PrivateData``. That does not hold for
nodes and job steps, and not every site has accounting.
"""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.slurm_commands import query, without_job
from torchft_plus.core.launch.policy.host_status import Cause, HostPhase, HostStatus

# The name comes last, because it may contain the separator.
_FIELDS = "JobID:|,State:|,RestartCnt:|,TimeUsed:|,PreemptTime:|,NodeList:|,Reason:|,Name:"
_WAITING = ("PENDING", "REQUEUED", "REQUEUE_FED", "REQUEUE_HOLD", "RESV_DEL_HOLD", "SPECIAL_EXIT")
_STARTING = ("CONFIGURING", "POWER_UP_NODE")
_ENDS = {
    "PREEMPTED": (Cause.LOST, "was preempted"),
    "NODE_FAIL": (Cause.LOST, "was ended by the failure of a node"),
    "BOOT_FAIL": (Cause.LOST, "had a node that did not boot"),
    "REVOKED": (Cause.LOST, "was moved to another cluster"),
    "CANCELLED": (Cause.CANCELLED, "was cancelled"),
    "TIMEOUT": (Cause.FAILED, "has reached its time limit"),
    "DEADLINE": (Cause.FAILED, "has missed its deadline"),
    "OUT_OF_MEMORY": (Cause.FAILED, "has run out of memory"),
    "FAILED": (Cause.FAILED, "has failed"),
    "COMPLETED": (Cause.FAILED, "has ended"),
}
_END_BY_REASON = {
    "NodeDown": "NODE_FAIL",
    "TimeLimit": "TIMEOUT",
    "DeadLine": "DEADLINE",
    "OutOfMemory": "OUT_OF_MEMORY",
    "NonZeroExitCode": "FAILED",
    "RaisedSignal": "FAILED",
    "JobLaunchFailure": "FAILED",
    "SystemFailure": "FAILED",
    "InactiveLimit": "FAILED",
}
# Each is a pattern for the start of SLURM's reason. PartitionNodeLimit and PartitionConfig may pass, since SLURM also
# gives them while nodes are down.
_NEVER_PASSES = {
    "PartitionTimeLimit": "its time limit exceeds the partition's",
    "DependencyNeverSatisfied": "its dependency can no longer be met",
    r"\w*PerJob|\w*Max\w*PerNode": "it exceeds a limit for one job",
    "QOSMin": "it requests less than its QOS demands",
    "launch.failed.requeued.held|JobHoldMaxRequeue": "SLURM holds it after a failed start",
}
_WAITS = {
    "Resources": "waits for free nodes",
    "Priority": "waits behind jobs of higher priority",
    "BeginTime": "waits for its start time",
    "Dependency": "waits for another job",
    "JobHeldUser": "is held by its owner",
    "JobHeldAdmin": "is held by an administrator",
    "ReqNodeNotAvail|Nodes.required": "waits for nodes that are down, drained or reserved",
    "Reservation": "waits for its reservation",
    "PartitionDown|PartitionInactive": "waits for its partition to open",
    "(QOS|Assoc)(Grp|Max|Job|Resource|Time|Usage)": "waits for other jobs that count towards a limit",
}


@dataclass(frozen=True, slots=True)
class ListedJob:
    """A row of ``squeue``. SLURM lists a job for some minutes after its end (``MinJobAge``)."""

    id: str
    state: str
    """SLURM's name for it. COMPLETING is replaced by the state that the job will have afterwards."""
    nodes: tuple[str, ...] = ()
    """In SLURM's order. A job with ``--no-kill`` runs on without a failed node, which is then left out."""
    reason: str = ""
    name: str = ""
    restarts: int = 0
    is_ending: bool = False
    """Whether SLURM has signalled its processes, which may still be saving. ``scancel`` could shorten their time."""

    @property
    def has_ended(self) -> bool:
        """Whether it will never run again. Its processes may still be ending."""
        return self.state in _ENDS


def list_jobs(environment: Mapping[str, str], limit_s: float | None = None) -> dict[str, ListedJob]:
    """Return all of the user's jobs by their IDs, with one call to the controller. Raises ConfigError.

    The caller picks its own. ``--jobs`` would turn a job that SLURM has forgotten into an error.
    """
    words = ("squeue", "--noheader", "--all", "--me", "--states=all", f"--Format={_FIELDS}")
    variables = without_job(environment) | {"SLURM_TIME_FORMAT": "%s"}
    return parse_jobs(query(words, variables, "", limit_s or deadlines.SLURM_COMMAND_S))


def parse_jobs(listing: str) -> dict[str, ListedJob]:
    """Read the output of ``list_jobs``'s command. Other lines, such as those of a site's wrapper, are skipped."""
    jobs: dict[str, ListedJob] = {}
    separators = _FIELDS.count("|")
    for line in listing.splitlines():
        fields = [field.strip() for field in line.split("|", separators)]
        if len(fields) <= separators or not fields[2].isdecimal():
            continue
        number, state, restarts, used, preempted_at, nodes, reason, name = fields
        reason = "" if reason == "None" else reason
        is_preempted = preempted_at.isdecimal()
        is_completing = state in ("COMPLETING", "STAGE_OUT")
        if is_completing:
            # SLURM counts a requeued job's time from its next start.
            is_requeued = int(restarts) > 0 and used == "0:00"
            state = _state_after_completing(reason, is_requeued, is_preempted)
        is_ending = is_completing or (is_preempted and state == "RUNNING")
        jobs[number] = ListedJob(number, state, expand_nodes(nodes), reason, name, int(restarts), is_ending)
    return jobs


def _state_after_completing(reason: str, is_requeued: bool, is_preempted: bool) -> str:
    """COMPLETING hides the state while the job's processes end, which may take ``KillWait`` or longer."""
    if is_requeued:
        return "REQUEUED"
    if is_preempted:
        return "PREEMPTED"
    # scancel leaves no reason. Nor does an exit with status 0, after which a job is COMPLETING only for a moment.
    return _END_BY_REASON.get(reason, "CANCELLED")


def expand_nodes(nodes: str) -> tuple[str, ...]:
    """Return the names in a host list such as "a,rack[1-2]n[08-10,12]", in its order."""
    names: list[str] = []
    for item in re.findall(r"(?:[^,\[\s]|\[[^\]]*\])+", nodes):
        parts = re.split(r"\[([^\]]*)\]", item)  # Text and ranges alternate.
        choices = [_numbers(part) if index % 2 else [part] for index, part in enumerate(parts)]
        names += map("".join, itertools.product(*choices))
    return tuple(names)


def _numbers(ranges: str) -> list[str]:
    numbers: list[str] = []
    for one in ranges.split(","):
        first, _, last = one.partition("-")
        numbers += (str(number).zfill(len(first)) for number in range(int(first), int(last or first) + 1))
    return numbers


def job_status(job_id: str, job: ListedJob | None) -> HostStatus:
    """Return the status of a job as a whole, without a node. ``job`` is None if a listing does not have it.

    A job in the grace time of a preemption is RUNNING, with a reason. Its groups may need that time to save, and SLURM
    may then requeue it.
    """
    subject = f"job {job_id}"
    if job is None:
        return HostStatus(
            HostPhase.GONE, f"{subject} has ended, and SLURM no longer lists it", instance=job_id
        )
    instance = f"{job_id}.{job.restarts}" if job.restarts else job_id
    if job.has_ended:
        cause, words = _ENDS[job.state]
        return HostStatus(HostPhase.GONE, f"{subject} {words}", instance=instance, cause=cause)
    if job.state in _STARTING:
        return HostStatus(HostPhase.STARTING, f"{subject} waits for its nodes to boot", instance=instance)
    if job.state not in _WAITING and job.nodes:
        reason = f"{subject} is being preempted" if job.is_ending else ""
        if job.state in ("SUSPENDED", "STOPPED"):
            reason = f"{subject} is suspended"
        return HostStatus(HostPhase.RUNNING, reason, instance=instance)
    code = f" ({job.reason})" if job.reason else ""
    if never := _look_up(_NEVER_PASSES, job.reason):
        reason = f"{subject} can never start, because {never}{code}"
        return HostStatus(HostPhase.GONE, reason, instance=instance, cause=Cause.FAILED)
    words = _look_up(_WAITS, job.reason) or "waits in the queue"
    if job.restarts:
        words = f"was requeued, and {words}"
    return HostStatus(HostPhase.QUEUED, f"{subject} {words}{code}", instance=instance)


def _look_up(table: Mapping[str, str], reason: str) -> str:
    return next((words for pattern, words in table.items() if re.match(pattern, reason)), "")


def host_statuses(job_id: str, job: ListedJob | None, hosts: Sequence[str]) -> dict[str, HostStatus]:
    """Return the status of hosts that stand for the job's nodes, in their order. They are gone together."""
    status = job_status(job_id, job)
    nodes = job.nodes if job is not None else ()
    if status.phase is HostPhase.RUNNING and len(nodes) < len(hosts):
        status = replace(status, phase=HostPhase.GONE, reason=f"job {job_id} has lost a node")
    # A shorter list does not tell which host had which node.
    if status.phase is HostPhase.QUEUED or len(nodes) < len(hosts):
        return dict.fromkeys(hosts, status)
    return {host: replace(status, node=node) for host, node in zip(hosts, nodes, strict=False)}


def node_statuses(job_id: str, job: ListedJob | None, nodes: Sequence[str]) -> dict[str, HostStatus]:
    """Return the status of nodes that the job once had, under their own names. No later start of the job counts."""
    status = job_status(job_id, job)
    if status.phase is HostPhase.QUEUED:
        status = replace(status, phase=HostPhase.GONE, reason=f"job {job_id} was requeued")
    lost = replace(status, phase=HostPhase.GONE, reason=f"job {job_id} no longer has the node")
    kept = set(job.nodes if job is not None and status.has_node else nodes)
    return {node: replace(status if node in kept else lost, node=node) for node in nodes}
