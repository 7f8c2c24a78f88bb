"""What the pods of one ``KubernetesJob`` mean for its hosts. Pure.

A StatefulSet replaces a deleted pod, and a kubelet restarts a container, so neither ends the job. But a StatefulSet waits
for the old pod to disappear, which a pod on a dead node never does. Only a new job helps then.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

from torchft_plus.core.launch.backends.kubernetes_objects import Json, Pod, read_pod
from torchft_plus.core.launch.backends.kubernetes_pods import UNACCEPTED_POD_S
from torchft_plus.core.launch.policy.host_status import Cause, HostPhase, HostStatus

_DEFAULT_PORT = 26600
_MOST_RESTARTS = 3
"""After this many restarts, a new job is faster than the kubelet's back-off, and may get a better node."""


@dataclass(frozen=True, slots=True)
class Worker:
    """One start of Monarch's worker. Its first three fields are those that ``KubernetesJob`` reads from a pod."""

    name: str
    ip: str
    port: int
    instance: str


@dataclass(frozen=True, slots=True)
class WorkerPod:
    """A pod whose first container is Monarch's worker."""

    pod: Pod
    rank: str
    worker: Worker
    is_crash_looping: bool
    is_unreachable: bool
    """Whether the control plane has marked it as not ready, although its kubelet reports ready containers."""


def read_worker_pod(listed: Json, rank_label: str) -> WorkerPod:
    """Read a pod of a mesh."""
    containers = listed["spec"]["containers"]
    pod = read_pod(listed, containers[0]["name"])
    status = listed.get("status", {})
    reports = status.get("containerStatuses", ())
    own: Json = next((one for one in reports if one["name"] == containers[0]["name"]), {})
    restarts = own.get("restartCount", 0)
    variables = (variable for container in containers for variable in container.get("env", ()))
    ports = (one.get("value", "") for one in variables if one["name"] == "MONARCH_PORT")
    port = next((int(text) for text in ports if text.isdecimal()), _DEFAULT_PORT)
    return WorkerPod(
        pod=pod,
        rank=listed["metadata"].get("labels", {}).get(rank_label, ""),
        worker=Worker(pod.name, status.get("podIP", ""), port, f"{pod.uid}.{restarts}"),
        is_crash_looping=restarts >= _MOST_RESTARTS and "CrashLoopBackOff" in pod.status.reason,
        is_unreachable=not pod.is_ready and all(one["ready"] for one in reports),
    )


class MeshPods:
    """Follows the pods of one mesh, which has one host for each rank."""

    def __init__(self, name: str, size: int) -> None:
        self._name = name
        self._size = size
        self.statuses = [self._without_pod()] * size
        """By rank."""
        self.workers: tuple[Worker, ...] = ()
        """By rank. Empty unless all of them run."""
        self._once_ready: set[Worker] = set()
        self._stuck_since_s: dict[tuple[str, bool], float] = {}
        """Since when each pod has waited for its node to accept it or, once it is deleted, to end it."""

    def take(self, listing: Sequence[WorkerPod], now_s: float) -> None:
        """Take a listing of the mesh's pods."""
        waiting = [(one.pod.uid, one.pod.is_deleted) for one in listing if _waits_for_node(one.pod)]
        self._stuck_since_s = {key: self._stuck_since_s.get(key, now_s) for key in waiting}
        self._once_ready = {
            one.worker for one in listing if one.pod.is_ready or one.worker in self._once_ready
        }
        # With another controller than a StatefulSet, a pod overlaps with its successor.
        by_rank = {one.rank: one for one in sorted(listing, key=lambda one: one.pod.is_current)}
        pods = [by_rank.get(str(rank)) for rank in range(self._size)]
        statuses = [self._without_pod() if one is None else self._status_of(one, now_s) for one in pods]
        self.statuses = _as_one_job(statuses)
        all_run = all(status.phase is HostPhase.RUNNING for status in statuses)
        self.workers = tuple(one.worker for one in pods if one is not None and all_run)

    def _without_pod(self) -> HostStatus:
        return HostStatus(HostPhase.QUEUED, f"a pod of the mesh {self._name} has not been created")

    def _status_of(self, one: WorkerPod, now_s: float) -> HostStatus:
        pod = one.pod
        status = replace(pod.status, instance=one.worker.instance)
        # Readiness may end while the group trains, for example if only the node's link to the API server fails.
        has_started = one.worker in self._once_ready and not (pod.agent_exit or status.reason)
        stuck_s = now_s - self._stuck_since_s.get((pod.uid, pod.is_deleted), now_s)
        has_lost_node = pod.is_deleted and has_started and one.is_unreachable
        if has_lost_node or stuck_s > pod.grace_s + UNACCEPTED_POD_S:
            return replace(status, phase=HostPhase.GONE, reason=f"its pod {pod.name} is stuck on its node")
        if not pod.is_current:
            reason = f"its pod {pod.name} {pod.trouble or 'was deleted'}"
            return replace(status, phase=HostPhase.QUEUED, reason=reason)
        if one.is_crash_looping:
            reason = f"Monarch's worker keeps exiting in its pod {pod.name}"
            return replace(status, phase=HostPhase.GONE, reason=reason, cause=Cause.FAILED)
        if not pod.node:
            return replace(status, phase=HostPhase.QUEUED)
        return replace(status, phase=HostPhase.RUNNING if has_started else HostPhase.STARTING)


def _waits_for_node(pod: Pod) -> bool:
    return pod.is_deleted or pod.is_unaccepted


def _as_one_job(statuses: list[HostStatus]) -> list[HostStatus]:
    """Give all hosts the phase of the one that is furthest from running, because Monarch attaches to all or none."""
    order = (HostPhase.GONE, HostPhase.QUEUED, HostPhase.STARTING, HostPhase.RUNNING)
    last = min(statuses, key=lambda status: order.index(status.phase))
    return [replace(last, node=status.node, instance=status.instance) for status in statuses]
