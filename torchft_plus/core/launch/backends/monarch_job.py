"""One submission of a Monarch job, from the queue to its end.

``JobTrait.state`` waits for the queue without a limit. It is called with no cache file, which would give every group the
same job, and would end a job of the user's that it finds there.
"""

from __future__ import annotations

import contextlib
import itertools
import re
import threading
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.monarch_agents import (
    POLL_S,
    Agents,
    FaultFilter,
    MeshAgents,
    brief,
    listens,
    logger,
    result_of,
)
from torchft_plus.core.launch.backends.monarch_function import JobFunction, is_a, pickled
from torchft_plus.core.launch.backends.monarch_guard import JobGuard
from torchft_plus.core.launch.backends.slurm_commands import query, without_job
from torchft_plus.core.launch.backends.slurm_status import ListedJob, host_statuses
from torchft_plus.core.launch.policy.host_status import Allocation, Cause, HostPhase, HostStatus

_OTHER_NODE_S = 60.0
"""The wait for SLURM to start a group's new Monarch job on other nodes than the one that has failed."""
_PORTS = 1000
_numbers = itertools.count()
"""Counts the submissions of this process, since all its runs share Monarch's connections."""


@dataclass(frozen=True, slots=True)
class JobContext:
    """What all jobs of a run share."""

    function: JobFunction
    faults: FaultFilter
    guard: JobGuard
    environment: Mapping[str, str]
    start_s: float
    """``launch.host_start_s``."""


class Submission:
    """Any job, through the interface of ``JobTrait``. A thread of its own makes the calls that may wait for the queue.

    Args:
        job: A job that has not been applied, or None if there is none for the reason that ``fail`` is given.
        hosts: The names of its hosts. The workers' last allocation may leave some of its machines unused.
        context: The run's.
    """

    def __init__(self, job: Any, hosts: Allocation, context: JobContext) -> None:
        self.job = job
        self.hosts = hosts
        self.agents: Agents | None = None
        """Set once the workers answer."""
        self._context = context
        self._number = next(_numbers)
        self._subject = f"its {type(job).__name__}"
        self._status = HostStatus(HostPhase.QUEUED, f"{self._subject} waits for its hosts")
        self._is_applied = False
        self._is_over = threading.Event()
        self._submitting = threading.Lock()
        """Held while the thread applies the job, and ends it again if it is no longer wanted."""
        self._lock = threading.Lock()
        self._is_in_doubt = threading.Event()
        self._thread = threading.Thread(target=self._serve, name=f"job of {hosts[0]}", daemon=True)
        if any(is_a(job, kind) for kind in ("SlurmJob", "PBSJob", "SSHJob")):
            # Monarch never connects to a second worker at one address, and a new job often gets an earlier job's node.
            job._port += self._number % min(_PORTS, 65536 - job._port)

    def submit(self) -> None:
        """Submit the job, without waiting for the queue."""
        self._thread.start()

    def fail(self, reason: str, cause: Cause = Cause.FAILED) -> None:
        """Report the hosts as gone."""
        self._status = HostStatus(HostPhase.GONE, reason, cause=cause)

    def doubt(self) -> None:
        """Note that one of the agents is missing."""
        self._is_in_doubt.set()

    def statuses(self, listing: Mapping[str, ListedJob]) -> dict[str, HostStatus]:
        """Return the status of each host. ``listing`` has the user's SLURM jobs, if the run has any."""
        machines = self.agents.machines if self.agents is not None else {}
        status = replace(self._status, instance=str(self._number))
        return {host: replace(status, node=machines.get(host, "")) for host in self.hosts}

    def retire(self) -> None:
        """Stop using the job."""
        with self._lock:
            self._is_over.set()
        self._is_in_doubt.set()
        if self.agents is not None:
            self.agents.stop(keep_agents=False)

    def join(self) -> None:
        """After ``retire``, wait briefly for the threads that talk to the workers."""
        if self.agents is not None:
            self.agents.join()
        if self._status.phase is HostPhase.STARTING and self._thread.is_alive():
            self._thread.join(2 * POLL_S)

    def await_submission(self) -> None:
        """After ``retire``, wait for a submission that is under way. Its job would stay if the script exited meanwhile."""
        with self._submitting:
            pass

    def end(self) -> None:
        """After ``retire``, end the job. Raises ConfigError if that must be tried again."""
        with self._lock:
            was_applied = self._is_applied
            self._is_applied = False
        if not was_applied:
            return
        try:
            self._kill()
        except NotImplementedError:
            pass  # A KubernetesJob that has only attached to pods leaves them to their owner.
        except Exception as error:
            self._is_applied = True
            raise ConfigError(f"the job of {self.hosts[0]} could not be ended: {brief(error)}.") from error
        self._context.guard.remove(self._number)

    def _create(self) -> None:
        self.job.apply()

    def _kill(self) -> None:
        self.job.kill()

    def _may_exist_after(self, error: Exception) -> bool:
        """Return whether ``apply`` may have created something before this error, and ``_kill`` can end that."""
        return False

    def _apply(self) -> bool:
        """Submit the job. Return whether it exists and is still wanted."""
        try:
            self._create()
        except Exception as error:  # noqa: BLE001 - Monarch's errors have no common class.
            self._is_applied = self._may_exist_after(error)
            self.fail(f"{self._subject} was refused: {brief(error)}")
            return False
        try:
            self._context.guard.add(self._number, pickled(self.job))
        except Exception as error:  # noqa: BLE001 - Pickling may raise anything.
            logger.warning("The job of %s stays if this script is killed: %s", self.hosts[0], brief(error))
        with self._lock:
            self._is_applied = True
            return not self._is_over.is_set()

    def _serve(self) -> None:
        with self._submitting:
            if self._is_over.is_set() or not self._apply():
                with contextlib.suppress(ConfigError):
                    self.end()
                return
        self._watch_job()

    def _attach(self) -> bool:
        """Connect to the workers, and return whether that has worked."""
        try:
            meshes = list(self.job.state(cached_path=None)._hosts.values())
            if not is_a(self.job, "LocalJob"):  # This machine stands in for any number of hosts.
                self._context.function.check_sizes([mesh.size() for mesh in meshes])
            self._status = HostStatus(HostPhase.STARTING)
            end_s = time.monotonic() + self._context.start_s
            result_of(meshes[0].initialized, lambda: 0 if self._is_over.is_set() else end_s)
        except Exception as error:  # noqa: BLE001 - Monarch's errors have no common class.
            self.fail(f"Monarch cannot use {self._subject}: {brief(error)}")
            return False
        self.agents = MeshAgents(meshes[0], self.hosts, self._context.faults)
        self._status = HostStatus(HostPhase.RUNNING)
        return True

    def _watch_job(self) -> None:
        """Connect to the workers. Then ask the job whether it runs, but only while an agent is missing.

        Its word alone must not end a group that trains, because it may also say no if its scheduler has an error.
        """
        if not self._attach():
            return
        if self._says_it_runs() is False:
            return  # A job that Monarch must not cache may always say so.
        while self._is_in_doubt.wait() and not self._is_over.wait(POLL_S):
            self._is_in_doubt.clear()
            if self._says_it_runs() is False:
                self.fail(f"{self._subject} no longer runs")
                return

    def _says_it_runs(self) -> bool | None:
        try:
            return bool(self.job._is_running())
        except Exception:  # noqa: BLE001 - Its scheduler may raise anything.
            return None


class SlurmSubmission(Submission):
    """A ``SlurmJob``, whose status comes from the run's one listing.

    ``state`` is called only once the job runs. Before that it would poll ``squeue``, and cancel the job after one error.

    Args:
        job: See ``Submission``.
        hosts: See ``Submission``.
        context: See ``Submission``.
        avoided: Nodes that the job should not get, if others are free soon.
    """

    def __init__(self, job: Any, hosts: Allocation, context: JobContext, avoided: Sequence[str]) -> None:
        super().__init__(job, hosts, context)
        self.id = ""
        """Empty until SLURM has accepted the job, and after it was cancelled."""
        self._avoided = ",".join(avoided)
        self._submitted_s = time.monotonic()
        self._started: ListedJob | None = None
        """The job as it was first seen running."""
        if avoided:
            job._slurm_args = with_excluded(job._slurm_args, avoided)

    def submit(self) -> None:
        if self._apply():
            self.id = self.job._slurm_job_id
            self._subject = f"job {self.id}"
        elif self._is_over.is_set():
            self.end()
        elif self._avoided:
            self._give_up_avoiding()

    def statuses(self, listing: Mapping[str, ListedJob]) -> dict[str, HostStatus]:
        if not self.id:
            return super().statuses(listing)
        listed = listing.get(self.id)
        statuses = host_statuses(self.id, listed, self.hosts)
        status = statuses[self.hosts[0]]
        if self._started is not None:
            # The workers of a requeued job would have the old ports, and SLURM delays its next start by two minutes.
            if listed is not None and listed.restarts > self._started.restarts:
                self.fail(
                    f"{self._subject} was requeued, as after a preemption or a node's failure", Cause.LOST
                )
        elif self._status.phase is HostPhase.GONE:
            pass  # It has been retired, and would hold its nodes without workers if it counted as started.
        elif status.phase is HostPhase.GONE:
            self.fail(status.reason, status.cause)
        elif status.phase is HostPhase.RUNNING:
            self._started = listed
            self._status = HostStatus(HostPhase.STARTING, f"{self._subject} starts Monarch's workers")
            self._thread.start()
        elif self._avoided and time.monotonic() - self._submitted_s > _OTHER_NODE_S:
            self._give_up_avoiding()
        is_usable = self._status.phase is HostPhase.RUNNING
        is_waiting = self._status.phase is HostPhase.QUEUED
        if not (is_usable or is_waiting or status.phase is HostPhase.GONE):
            status = replace(self._status, instance=status.instance)
        nodes = dict(zip(self.hosts, self._started.nodes if self._started else (), strict=False))
        return {host: replace(status, node=nodes.get(host, "")) for host in self.hosts}

    def end(self) -> None:
        super().end()
        if self.id:  # ``kill`` hides a failure of ``scancel``.
            query(
                ("scancel", "--quiet", self.id),
                without_job(self._context.environment),
                self.id,
                deadlines.RELEASE_HOSTS_S,
            )
            self.id = ""

    def _give_up_avoiding(self) -> None:
        """Fail this job, which waits for other nodes than the avoided ones.

        The next job may have any node. The fault may lie elsewhere, and the cluster may have no other.
        """
        self.fail(f"SLURM has no other node than {self._avoided} for now", Cause.LOST)

    def _serve(self) -> None:
        assert self._started is not None
        # The listing has answered what ``state`` would ask ``squeue --json``, whose failure it takes for the job's end.
        self.job._all_hostnames = list(self._started.nodes)
        self.job._jobs_active = lambda: True
        end_s = time.monotonic() + self._context.start_s
        # Through a gateway, we cannot tell whether a worker listens.
        for node in () if self.job._requires_sidecar_gateway() else self._started.nodes:
            while not listens(node, self.job._port):
                if self._is_over.wait(POLL_S):
                    return
                if time.monotonic() > end_s:
                    self.fail(f"no worker of {self._subject} answers at {node}:{self.job._port}")
                    return
        self._attach()


def with_excluded(arguments: Sequence[str], nodes: Sequence[str]) -> list[str]:
    """Return ``sbatch`` options that also exclude ``nodes``. Only the last such option counts."""
    lists = re.findall(r"(?:^|\s)(?:--exclude[= ]\s*|-x\s*)(\S+)", " ".join(arguments))
    return [*arguments, f"--exclude={','.join([*lists[-1:], *nodes])}"]
