"""The decisions of a SLURM batch job. Pure."""

from __future__ import annotations

import math
import re
import signal
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, auto

from lighthouse.common.exit_status import TRY_AGAIN

OUT_OF_TIME = 128 + signal.SIGUSR1
TERMINATED = 128 + signal.SIGTERM
MAX_WAITS = 5
"""A run gives up when this many jobs in a row have reached their time limit while they waited for nodes."""
MAX_DEATHS = 5
"""A job gives up when its launcher has been killed this often within ``_DEATHS_EVERY_S``."""
MAX_RETRIES = 5
"""How often the jobs of one chain are requeued because no usable quorum existed."""
SUCCESSION_VARIABLE = "TORCHFT_PLUS_SUCCESSION"
"""Gives the ranks ``Start.succession``, so that they can take a checkpoint folder from an earlier job of their chain."""
_DEATHS_EVERY_S = 600
_NOT_FINISHED = 1
_KILLS = (signal.SIGKILL, signal.SIGSEGV, signal.SIGBUS, signal.SIGABRT)

ONE_JOB_ADVICE = (
    "use one job, whose launcher shares a group's node (leave out --two-jobs, --for-launcher and launch.max_replicas),"
    " or run the launcher in another partition with --for-launcher=--partition=NAME"
)
FIELDS = "JobID:|,State:|,EndTime:|,PreemptTime:|,Reason:|,Partition:|,NumNodes:|,NodeList:"
"""The ``--Format`` of ``squeue`` that ``Job.parse`` reads, with times in seconds."""


@dataclass(frozen=True, slots=True)
class Job:
    """A job in the queue."""

    id: str
    state: str
    end_s: float
    is_preempted: bool
    reason: str
    partition: str
    node_count: int
    nodes: str

    @classmethod
    def parse(cls, line: str) -> Job:
        """Read a line of ``squeue``."""
        number, state, end, preempted, reason, partition, count, nodes = map(str.strip, line.split("|"))
        end_s = int(end) if end.isdecimal() else math.inf
        least = count.partition("-")[0]
        node_count = int(least) if least.isdecimal() else 0
        return cls(number, state, end_s, preempted.isdecimal(), reason, partition, node_count, nodes)

    @property
    def keeps_nodes(self) -> bool:
        """Whether it has nodes, and SLURM has not begun to take them away."""
        return (
            self.state in ("CONFIGURING", "RUNNING", "RESIZING", "SUSPENDED", "STOPPED")
            and not self.is_preempted
        )


@dataclass(frozen=True, slots=True)
class Start:
    """One start of a batch job. A requeued job keeps its ID, and has one more restart."""

    job: str
    restarts: int

    @classmethod
    def of_folder(cls, name: str) -> Start | None:
        """Return the start for which the script of one job has made the folder ``nodes-JOB[-RESTARTS].XXXX``."""
        match = re.fullmatch(r"nodes-([0-9]+)(?:-([0-9]+))?\.\w+", name)
        return cls(match[1], int(match[2] or 0)) if match else None

    @property
    def succession(self) -> str:
        """The value of ``SUCCESSION_VARIABLE``."""
        return f"{self.job}.{self.restarts}"

    def replaces(self, other: Start) -> bool:
        """Return whether this is a later start of the same job."""
        return self.job == other.job and self.restarts > other.restarts


class Next(Enum):
    """What the batch job of two does after its launcher has ended."""

    END = auto()
    REQUEST_NODES = auto()
    REQUEUE = auto()
    CHAIN = auto()
    RETRY = auto()
    """Like ``REQUEUE``, but at most ``MAX_RETRIES`` times."""


def after_launch(status: int, job_signal: int, has_lost_nodes: bool, is_preempted: bool) -> Next:
    """Decide by the launcher's exit status. The signal and ``is_preempted`` are those of the batch job."""
    if status not in (_NOT_FINISHED, TRY_AGAIN, OUT_OF_TIME, TERMINATED):
        return Next.END
    if job_signal == signal.SIGTERM:  # SLURM has cancelled or requeued the job.
        return Next.END
    if job_signal and is_preempted:  # Some sites announce a preemption with the signal of the time limit.
        return Next.REQUEUE
    if status == TRY_AGAIN:
        return Next.RETRY
    if status == OUT_OF_TIME:
        return Next.CHAIN
    return Next.REQUEST_NODES if has_lost_nodes else Next.END


def stop_signal(hosts: Job | None, now_s: float, warning_s: int) -> int:
    """Return the signal that the state of the hosts job calls for, or 0."""
    if hosts is None or not hosts.keeps_nodes:
        return signal.SIGTERM
    # The end of a suspended job moves when it resumes.
    return signal.SIGUSR1 if hosts.state == "RUNNING" and now_s >= hosts.end_s - warning_s else 0


def restarts_launcher(status: int, ends_s: Sequence[float]) -> bool:
    """Return whether another launcher adopts the groups. ``ends_s`` has the time of each launcher's end."""
    recent = [end_s for end_s in ends_s if ends_s[-1] - end_s < _DEATHS_EVERY_S]
    return status - 128 in _KILLS and len(recent) < MAX_DEATHS


def why_never(request: Job, nodes: Collection[str], most_nodes: float, own_node: str) -> str:
    """Return why a pending request can never be granted, and the remedy, or an empty string.

    Args:
        request: The hosts job.
        nodes: The nodes of its partitions, including those that are down. Empty if they are not known.
        most_nodes: The partitions' limit for one job.
        own_node: The launcher's node.
    """
    needs = (
        f"the groups and spares need {request.node_count} whole nodes, but the partition {request.partition}"
    )
    most = min(len(nodes) or math.inf, most_nodes)
    if request.node_count > most:
        return f"{needs} grants at most {most:g}: lower launch.replicas or launch.spare_hosts, or pass --for-hosts=--partition=NAME"
    if request.node_count == len(nodes) and own_node in nodes:
        return f"{needs} has no more, and the launcher holds one of them: {ONE_JOB_ADVICE}"
    if request.reason == "PartitionTimeLimit":
        return f"the partition {request.partition} has a shorter time limit: lower --minutes, and raise --max-jobs"
    if "PerJob" in request.reason:
        return f"the request exceeds the limit {request.reason}: lower --minutes or launch.replicas, or pass --for-hosts=--qos=NAME"
    return ""


def why_waiting(request: Job) -> str:
    """Return the message for a pending request that ``why_never`` has not refused. A site may hide what that needs."""
    text = f"job {request.id} waits for the {request.node_count} nodes of the groups and spares ({request.reason})."
    if request.reason in ("PartitionNodeLimit", "PartitionConfig"):
        text += (
            f" It never starts if the partition {request.partition} has too few nodes besides the launcher's. In that case"
            f" lower launch.replicas or launch.spare_hosts, or {ONE_JOB_ADVICE}."
        )
    return text


def longer_limit(waited_s: float, warning_s: int, minutes: int) -> str:
    """Return the options of the next job, whose request starts at the back of the queue and so needs more time."""
    had = math.ceil((waited_s + warning_s) / 60)
    return f"--time={2 * had + minutes} --time-min={had}"
