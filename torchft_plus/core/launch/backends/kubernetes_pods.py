"""Follows the pods of a run's hosts: which one is each host's, which were lost, and which the launcher deletes. Pure.

A host has several pods over time, and they overlap: a Job creates the next one as soon as the last is being deleted.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from lighthouse.history.units import first_few
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.kubernetes_objects import Paths, Pod, Write, delete_pod
from torchft_plus.core.launch.cluster.fleet import Loss

UNACCEPTED_POD_S = 60.0
"""The wait for a Kubernetes node to take a host's new pod. Then the launcher deletes the pod."""


class HostPods:
    """The pods of the hosts, as the API server last described them."""

    def __init__(self, paths: Paths) -> None:
        self._paths = paths
        self._pods: dict[str, Pod] = {}
        """By UID."""
        self._pods_of: dict[str, dict[str, Pod]] = {}
        """By host and UID."""
        self.current: dict[str, Pod] = {}
        """Each host's pod that has not ended and is not being deleted."""
        self._is_listed = False
        self._given_up: dict[str, str] = {}
        """For each host, the UID of the pod to delete."""
        self._unaccepted_since_s: dict[str, float] = {}
        """By UID."""
        self._lingering: set[str] = set()
        """The UIDs of the pods that other containers keep running after their agent has exited."""
        self._losses: list[Loss] = []
        self._troubles: dict[str, list[str]] = {}
        """For each ``Pod.trouble`` that is yet to be logged, the pods that have it."""

    def take_all(self, pods: Sequence[Pod], now_s: float) -> None:
        """Take a listing of all pods."""
        listed = {pod.uid for pod in pods}
        # A successor comes first, because the exit of an earlier pod does not prove a loss while that one runs.
        for pod in sorted(pods, key=lambda pod: not pod.agent_runs):
            self.take(pod, False, now_s)
        for pod in [pod for uid, pod in self._pods.items() if uid not in listed]:
            self.take(pod, True, now_s)
        if not self._is_listed:  # What ended before this launcher began is no news.
            self._losses.clear()
            self._troubles.clear()
        self._is_listed = True

    def take(self, pod: Pod, is_removed: bool, now_s: float) -> None:
        """Take a change of one pod."""
        earlier = self._pods.get(pod.uid)
        if pod == earlier and not is_removed:
            return
        self._store(pod, is_removed)
        if pod.is_current and pod.is_unaccepted and not is_removed:
            self._unaccepted_since_s.setdefault(pod.uid, now_s)
        else:
            self._unaccepted_since_s.pop(pod.uid, None)
        if pod.agent_exit and pod.has_other_containers and not (pod.has_ended or is_removed):
            self._lingering.add(pod.uid)
        else:
            self._lingering.discard(pod.uid)
        if pod.trouble and not (earlier and earlier.trouble):
            self._troubles.setdefault(pod.trouble, []).append(f"{pod.name} on {pod.node or 'no node'}")
        self._note_loss(pod, earlier, is_removed)

    def is_deleted(self, uid: str) -> bool:
        """Return whether this pod is known, and is being deleted."""
        pod = self._pods.get(uid)
        return pod is not None and pod.is_deleted

    def has_succeeded(self, host: str) -> bool:
        """Return whether the host's agent has exited with status 0, after which its Job creates no other pod."""
        return any(pod.has_succeeded and not pod.is_deleted for pod in self._pods_of.get(host, {}).values())

    def give_up(self, host: str, uid: str) -> None:
        """Have this pod of the host deleted. A later pod is not to blame, and may still be starting."""
        self._given_up[host] = uid

    def deletions(self, hosts: Collection[str], now_s: float) -> list[Write]:
        """Return the calls that delete the pods which block a host, so that its Job creates another.

        The scheduler uses a dead node until that is marked as unreachable, and a pod that such a node has not accepted
        would stay there for the 30 minutes of its toleration.
        """
        overdue = {
            uid for uid, since_s in self._unaccepted_since_s.items() if now_s - since_s > UNACCEPTED_POD_S
        }
        writes: list[Write] = []
        for uid in sorted(overdue.union(self._given_up.values()).difference(self._lingering)):
            pod = self._pods.get(uid)
            if pod is not None and pod.is_current:
                note = f"Deleted the pod {pod.name}. If its node is faulty, run: kubectl cordon {pod.node}"
                writes.append(delete_pod(self._paths, pod.name, uid, note))
        for pod in map(self._pods.__getitem__, sorted(self._lingering)):
            is_about_to_go = pod.is_deleted and pod.grace_s <= deadlines.OTHER_CONTAINERS_S
            # The agent of an unknown host is dismissed, and so would each of its successors be.
            if pod.host in hosts and not is_about_to_go:
                note = f"Deleted the pod {pod.name}, which other containers kept running after its agent had exited."
                writes.append(delete_pod(self._paths, pod.name, pod.uid, note, has_exited=True))
        return writes

    def take_losses(self) -> list[Loss]:
        """Return the losses since the last call."""
        losses = self._losses
        self._losses = []
        return losses

    def take_notes(self) -> list[str]:
        """Return a message for each way in which pods have failed or were evicted since the last call."""
        notes = [
            f"The pod {pods[0]} {trouble}"
            if len(pods) == 1
            else f"Each of the pods {first_few(pods)} {trouble}"
            for trouble, pods in self._troubles.items()
        ]
        self._troubles.clear()
        return notes

    def _store(self, pod: Pod, is_removed: bool) -> None:
        siblings = self._pods_of.setdefault(pod.host, {})
        if is_removed:
            self._pods.pop(pod.uid, None)
            siblings.pop(pod.uid, None)
        else:
            self._pods[pod.uid] = pod
            siblings[pod.uid] = pod
        if current := [sibling for sibling in siblings.values() if sibling.is_current]:
            self.current[pod.host] = current[-1]
        else:
            self.current.pop(pod.host, None)

    def _note_loss(self, pod: Pod, earlier: Pod | None, is_removed: bool) -> None:
        if earlier is not None and (earlier.agent_exit or earlier.has_ended):
            return
        has_run = earlier is not None and earlier.agent_runs
        has_failed = pod.has_ended and bool(pod.trouble) and not pod.is_deleted
        is_known_to_have_run = has_run or pod.is_exit_seen
        if not (has_failed or (is_known_to_have_run and (pod.agent_exit or is_removed))):
            return
        siblings = [sibling for sibling in self._pods_of[pod.host].values() if sibling.uid != pod.uid]
        # An evicted pod on a dead node looks running for ever. Its end says nothing of the successor's agent.
        if has_run and any(sibling.agent_runs and sibling.is_current for sibling in siblings):
            return
        # A pod may still run if it was only deleted. One that failed at startup proves nothing of its predecessor.
        is_certain = has_run and pod.is_exit_seen
        cause = pod.eviction or pod.agent_exit or pod.failure or "was deleted"
        self._losses.append(Loss(pod.host, f"its pod {pod.name} {cause}", is_certain))
