"""Decides from the listings of a run's pods what state each host is in, and which pods the launcher deletes. Pure.

A host has several pods over time, and they overlap: a Job creates the next one as soon as the last is being deleted.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from lighthouse.common.deadlines import launcher as deadlines
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.policy.host_status import HostPhase, HostStatus

Pod = dict[str, Any]
GROUP_LABEL = "torchft-plus/group"
"""With one JobSet for all groups, JobSet's Job index is used instead."""
_JOB_INDEX = "jobset.sigs.k8s.io/job-index"
_POD_INDEX = "batch.kubernetes.io/job-completion-index"


class HostPods:
    """The pods of the hosts, as of the last listing."""

    def __init__(self) -> None:
        self._current: dict[str, Pod] = {}
        """Each host's pod that has not ended and is not being deleted."""
        self._running: dict[str, Pod] = {}
        """Each host's pod that was last seen running."""
        self._seen_ended: set[str] | None = None
        """The UIDs of the pods that have exited. None before the first listing."""
        self._given_up: dict[str, str] = {}
        """For each host, the UID of the pod to delete."""
        self._unaccepted_since_s: dict[str, float] = {}
        """Has the UID of each pod that is bound to a node whose kubelet has not taken it yet."""

    def update(self, pods: Sequence[Pod], now_s: float) -> list[Loss]:
        """Take a listing of all pods, and return the losses that it shows."""
        self._current = {_host_of(pod): pod for pod in pods if _is_current(pod)}
        self._unaccepted_since_s = {
            _uid(pod): self._unaccepted_since_s.get(_uid(pod), now_s)
            for pod in self._current.values()
            if _is_unaccepted(pod)
        }
        return self._take_losses(pods)

    def status_of(self, host: str) -> HostStatus:
        """Return the state of a host whose JobSet runs. Its Job replaces a pod that has ended."""
        pod = self._current.get(host)
        if pod is None:
            return HostStatus(HostPhase.STARTING)
        for condition in pod["status"].get("conditions", ()):
            if condition["type"] == "PodScheduled" and condition["status"] == "False":
                return HostStatus(HostPhase.QUEUED, condition.get("message", ""), instance=_uid(pod))
        phase = HostPhase.RUNNING if "running" in _container_state(pod) else HostPhase.STARTING
        return HostStatus(phase, node=pod["spec"].get("nodeName", ""), instance=_uid(pod))

    def ready_hosts(self) -> set[str]:
        """Return the hosts whose current pod is ready."""
        return {
            host
            for host, pod in self._current.items()
            for condition in pod["status"].get("conditions", ())
            if condition["type"] == "Ready" and condition["status"] == "True"
        }

    def give_up(self, host: str, uid: str) -> None:
        """Have this pod of the host deleted. A later pod is not to blame, and may still be starting."""
        self._given_up[host] = uid

    def to_delete(self, now_s: float) -> list[Pod]:
        """Return the pods that were given up, and those that their node has not taken in time.

        The scheduler uses a dead node until that is marked as unreachable, and a host's pod would stay there for
        ``HOST_POD``.
        """
        return [
            pod
            for host, pod in self._current.items()
            if _uid(pod) == self._given_up.get(host)
            or now_s - self._unaccepted_since_s.get(_uid(pod), now_s) > deadlines.UNACCEPTED_POD.s
        ]

    def _take_losses(self, pods: Sequence[Pod]) -> list[Loss]:
        losses: list[Loss] = []
        by_uid = {_uid(pod): pod for pod in pods}
        # An evicted pod on a dead node looks running for ever. Its replacement sorts after it, and so takes its place.
        running = {
            _host_of(pod): pod for pod in sorted(pods, key=_is_current) if "running" in _container_state(pod)
        }
        exits = {uid: end for uid, pod in by_uid.items() if (end := _container_state(pod).get("terminated"))}
        unreported: set[str] = set() if self._seen_ended is None else exits.keys() - self._seen_ended
        for host, pod in list(self._running.items()):
            uid = _uid(pod)
            if uid not in by_uid or uid in exits:
                del self._running[host]
                unreported.discard(uid)
                # A pod may still run if it was only deleted, or if the kubelet did not see it exit.
                is_seen = uid in exits and exits[uid].get("reason") != "ContainerStatusUnknown"
                losses.append(Loss(host, _describe(pod, exits.get(uid)), is_seen and host not in running))
        # These pods failed at startup, which does not prove that their predecessors have exited.
        losses += [
            Loss(_host_of(by_uid[uid]), _describe(by_uid[uid], exits[uid]), False) for uid in unreported
        ]
        self._running |= running
        self._seen_ended = set(exits)
        return losses


def _uid(pod: Pod) -> str:
    return pod["metadata"]["uid"]


def _is_current(pod: Pod) -> bool:
    return "deletionTimestamp" not in pod["metadata"] and pod["status"]["phase"] not in (
        "Succeeded",
        "Failed",
    )


def _is_unaccepted(pod: Pod) -> bool:
    """A kubelet sets ``startTime`` before it mounts volumes and pulls images."""
    return (
        "nodeName" in pod["spec"] and pod["status"]["phase"] == "Pending" and "startTime" not in pod["status"]
    )


def _describe(pod: Pod, end: Any) -> str:
    subject = f"its pod {pod['metadata']['name']}"
    if end is None:
        return f"{subject} was deleted"
    last_line = "".join(f": {line[-300:]}" for line in end.get("message", "").strip().splitlines()[-1:])
    return f"{subject} exited ({end.get('reason')}, status {end.get('exitCode')}){last_line}"


def _host_of(pod: Pod) -> str:
    tags = pod["metadata"].get("annotations", {}) | pod["metadata"].get("labels", {})
    return f"host-{tags.get(GROUP_LABEL, tags.get(_JOB_INDEX))}-{tags.get(_POD_INDEX)}"


def _container_state(pod: Pod) -> dict[str, Any]:
    statuses = pod["status"].get("containerStatuses", [])
    return next((status.get("state", {}) for status in statuses if status.get("name") == "agent"), {})
