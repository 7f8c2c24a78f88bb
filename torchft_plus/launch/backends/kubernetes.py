"""The Kubernetes backend (docs/clusters/kubernetes.md).

Jobs keep one agent pod per host running. The launcher watches these pods, and deletes them when the run is over.
"""

from __future__ import annotations

import logging
import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from lighthouse.common.deadlines import launcher as deadlines
from lighthouse.common.kubernetes import ON_DEMAND_LABEL, KubernetesApi
from lighthouse.common.kubernetes import RUN_VARIABLE as RUN_VARIABLE
from lighthouse.common.web_api import ApiError
from torchft_plus.config import ConfigError
from torchft_plus.launch.backends.base import Backend
from torchft_plus.launch.cluster.fleet import Loss

logger = logging.getLogger(__name__)

RUN_LABEL = "torchft-plus/run"
GROUP_LABEL = "torchft-plus/group"
"""With one JobSet for all groups, JobSet's Job index is used instead."""
_COMPONENT = "app.kubernetes.io/component"
_JOB_INDEX = "jobset.sigs.k8s.io/job-index"
_POD_INDEX = "batch.kubernetes.io/job-completion-index"
_POLL_S = 2.0


class KubernetesRun:
    """The JobSets and the launcher's Job of one run, in the launcher's namespace.

    Raises:
        ConfigError: The launcher is not running in a pod.
    """

    def __init__(self, name: str) -> None:
        try:
            self.api = KubernetesApi()
        except ApiError as error:
            raise ConfigError(
                f'launch.backend is "kubernetes", but {error}: apply the manifests from'
                " `torchft-plus kubernetes FILE`."
            ) from error
        namespace = f"namespaces/{self.api.namespace}"
        self._job_sets = (
            f"/apis/jobset.x-k8s.io/v1alpha2/{namespace}/jobsets?labelSelector={RUN_LABEL}={name}"
        )
        self._job = f"/apis/batch/v1/{namespace}/jobs/{name}-launcher"
        self._name, self._budget = name, f"/apis/policy/v1/{namespace}/poddisruptionbudgets/{name}-hosts"
        self._config_map = f"/api/v1/{namespace}/configmaps/{name}-run"

    def uid(self) -> str:
        """Return the UID of the run's ConfigMap, which outlasts the launcher's Job but not the run. Raises ConfigError."""
        try:
            return self.api.call("GET", self._config_map)[1]["metadata"]["uid"]
        except ApiError as error:
            raise ConfigError(
                f"the launcher cannot read the run's ConfigMap, whose UID names the run folder: {error}."
            ) from error

    def await_admission(self) -> None:
        """Block while all groups' JobSets are suspended, so that the time in Kueue's queue does not count as a timeout."""
        is_queued = False
        while True:
            try:
                job_sets = self.api.call("GET", f"{self._job_sets},{_COMPONENT}!=worker")[1]["items"]
                if not job_sets or not all(job_set["spec"].get("suspend") for job_set in job_sets):
                    return
                if not is_queued:
                    logger.warning(
                        "All JobSets of this run's groups are suspended. Waiting until one is admitted."
                    )
                is_queued = True
            except ApiError:
                if not is_queued:
                    return
            time.sleep(_POLL_S)

    def on_demand(self) -> dict[str, bool]:
        """Return the values of ``ON_DEMAND_LABEL``, each with whether its JobSet runs. Raises ConfigError."""
        try:
            job_sets = self.api.call("GET", f"{self._job_sets},{ON_DEMAND_LABEL}")[1]["items"]
        except ApiError as error:
            raise ConfigError(f"the launcher cannot list the run's JobSets: {error}.") from error
        return {
            job_set["metadata"]["labels"][ON_DEMAND_LABEL]: not job_set["spec"].get("suspend")
            for job_set in job_sets
        }

    def set_running(self, group: str, is_running: bool) -> None:
        """Resume or suspend the JobSet of one group's hosts. Raises ApiError."""
        path = f"{self._job_sets.partition('?')[0]}/{self._name}-g{group}"
        self.api.call("PATCH", path, {"spec": {"suspend": not is_running}}, allowed=(404,))

    def keep_available(self, pods: int) -> None:
        """Set the number of host pods that the drain of a node must leave. Raises ApiError."""
        self.api.call("PATCH", self._budget, {"spec": {"minAvailable": pods}}, allowed=(404,))

    def end(self) -> None:
        """Delete the JobSets, which frees their GPUs, and make this pod's exit status the result of its Job."""

        def stop_retries() -> None:
            # Any lower limit would fail the Job at once, and delete this pod with its log.
            patch = {"spec": {"backoffLimit": self._failed_pods()}}
            self.api.call("PATCH", self._job, patch)

        _try("delete the run's JobSets", lambda: self.api.call("DELETE", self._job_sets))
        _try("end the launcher's Job", stop_retries)

    def is_first_pod(self) -> bool:
        """Return whether this is the first pod of the launcher's Job, or False if the Job cannot be read."""
        counts: list[int] = []
        _try("read the launcher's Job", lambda: counts.append(self._failed_pods()))
        return counts == [0]

    def _failed_pods(self) -> int:
        status = self.api.call("GET", self._job)[1].get("status", {})
        return status.get("failed", 0) + len(status.get("uncountedTerminatedPods", {}).get("failed", ()))


def _try(action: str, call: Callable[[], object]) -> None:
    deadline_s = time.monotonic() + deadlines.RELEASE_HOSTS.s
    while True:
        try:
            call()
            return
        except ApiError as error:
            if error.status in (403, 404) or time.monotonic() >= deadline_s:
                logger.error("Could not %s, so delete the run with kubectl: %s", action, error)
                return
        time.sleep(_POLL_S)


class KubernetesBackend(Backend):
    """Uses the pods of one run as hosts. Its creation blocks while the run waits in a queue.

    Args:
        hosts: The host names, from ``numbered_hosts``.
        name: The run's name, which its pods carry as a label.
        is_scalable: Whether the run file sets ``launch.max_replicas``. The hosts of suspended JobSets are then the reserve.

    Raises:
        ConfigError: The launcher is not running in a pod.
    """

    def __init__(self, hosts: Sequence[str], name: str, is_scalable: bool = False) -> None:
        self._run = KubernetesRun(name)
        self._run.await_admission()
        self._is_running = self._run.on_demand() if is_scalable else {}
        """For each JobSet that runs on demand, its state as the API server has it."""
        reserve = [host for host in hosts if self._is_running.get(_group_of(host)) is False]
        super().__init__([host for host in hosts if host not in reserve], reserve)
        self.can_grow = is_scalable  # Without JobSets on demand, a queue may still admit hosts.
        self._api = self._run.api
        self._pods_path = f"/api/v1/namespaces/{self._api.namespace}/pods"
        self._selector = f"{RUN_LABEL}={name},{_COMPONENT}+in+(host,worker)"
        self._running: dict[str, Any] = {}
        """Maps each host to its pod that was last seen running."""
        self._seen_ended: set[str] | None = None
        """The uids of the pods that had exited at the last poll."""
        self._losses: queue.SimpleQueue[Loss] = queue.SimpleQueue()
        self._to_replace: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="kubernetes", daemon=True)
        self._thread.start()

    def poll(self) -> list[Loss]:
        return [self._losses.get() for _ in range(self._losses.qsize())]

    def acquire(self, count: int) -> None:
        groups = {_group_of(host) for host in self.reserve[:count]}
        if added := [host for host in self.reserve if _group_of(host) in groups]:
            self.hosts, self.reserve = (
                (*self.hosts, *added),
                [host for host in self.reserve if host not in added],
            )

    def admit(self, host: str) -> None:
        """Do nothing: an agent of the reserve is in a pod that is being deleted."""

    def release(self, spares: Sequence[str], most: int) -> list[str]:
        """Suspend JobSets whose hosts are all among ``spares``."""
        released: list[str] = []
        for group in dict.fromkeys(map(_group_of, reversed(spares))):
            own = (
                [host for host in self.hosts if _group_of(host) == group] if group in self._is_running else []
            )
            if set(own).issubset(spares) and len(released) + len(own) <= most:
                released += own
        if released:
            self.hosts = tuple(host for host in self.hosts if host not in released)
            self.reserve += released
        return released

    def replace(self, host: str) -> None:
        """Delete the host's pod. Its Job creates another, which may be scheduled on any node."""
        self._to_replace.put(host)

    def close(self, keep_agents: bool) -> None:
        self._closing.set()
        self._thread.join(_POLL_S)
        if not keep_agents:
            self._run.end()

    def _watch(self) -> None:
        has_warned = False
        while not self._closing.is_set():
            try:
                self._read_pods()
                self._scale()
                while not self._to_replace.empty():
                    if pod := self._running.get(self._to_replace.get()):
                        self._delete(pod)
                has_warned = False
            except ApiError as error:  # A silent agent still reveals a loss, though not with certainty.
                if not has_warned:
                    logger.warning(
                        "The launcher cannot watch or change the hosts' pods, and keeps trying: %s", error
                    )
                has_warned = True
            self._closing.wait(_POLL_S)

    def _scale(self) -> None:
        hosts = [host for host in self.hosts if _group_of(host) in self._is_running]
        wanted = set(map(_group_of, hosts))
        for group in [
            group for group, is_running in self._is_running.items() if is_running != (group in wanted)
        ]:
            self._run.set_running(group, group in wanted)
            self._run.keep_available(len(hosts) - len(hosts) // len(wanted))
            self._is_running[group] = group in wanted

    def _delete(self, pod: Any) -> None:
        name, node = pod["metadata"]["name"], pod["spec"].get("nodeName")
        body = {"preconditions": {"uid": pod["metadata"]["uid"]}}
        self._api.call("DELETE", f"{self._pods_path}/{name}", body, allowed=(404, 409))
        logger.warning("Deleted the pod %s. If its node is faulty, run: kubectl cordon %s", name, node)

    def _read_pods(self) -> None:
        pods = self._api.call("GET", f"{self._pods_path}?labelSelector={self._selector}")[1]["items"]
        # An evicted pod on a dead node looks running for ever. Its replacement sorts after it, and so takes its place.
        pods.sort(key=lambda pod: "deletionTimestamp" not in pod["metadata"])
        by_uid = {pod["metadata"]["uid"]: pod for pod in pods}
        running = {_host_of(pod): pod for pod in pods if "running" in _container_state(pod)}
        exits = {uid: end for uid, pod in by_uid.items() if (end := _container_state(pod).get("terminated"))}
        unreported: set[str] = set() if self._seen_ended is None else exits.keys() - self._seen_ended
        for host, pod in list(self._running.items()):
            uid = pod["metadata"]["uid"]
            if uid not in by_uid or uid in exits:
                del self._running[host]
                unreported.discard(uid)
                # A pod may still run if it was only deleted, or if the kubelet did not see it exit.
                is_seen = uid in exits and exits[uid].get("reason") != "ContainerStatusUnknown"
                self._losses.put(Loss(host, _describe(pod, exits.get(uid)), is_seen and host not in running))
        # These pods failed at startup, which does not prove that their predecessors have exited.
        for uid in unreported:
            self._losses.put(Loss(_host_of(by_uid[uid]), _describe(by_uid[uid], exits[uid]), False))
        self._running |= running
        self._seen_ended = set(exits)


def _describe(pod: Any, end: Any) -> str:
    subject = f"its pod {pod['metadata']['name']}"
    if end is None:
        return f"{subject} was deleted"
    last_line = "".join(f": {line[-300:]}" for line in end.get("message", "").strip().splitlines()[-1:])
    return f"{subject} exited ({end.get('reason')}, status {end.get('exitCode')}){last_line}"


def _group_of(host: str) -> str:
    return host.removeprefix("host-").rpartition("-")[0]


def _host_of(pod: dict[str, Any]) -> str:
    tags = pod["metadata"].get("annotations", {}) | pod["metadata"].get("labels", {})
    return f"host-{tags.get(GROUP_LABEL, tags.get(_JOB_INDEX))}-{tags.get(_POD_INDEX)}"


def _container_state(pod: dict[str, Any]) -> dict[str, Any]:
    statuses = pod.get("status", {}).get("containerStatuses", [])
    return next((status.get("state", {}) for status in statuses if status.get("name") == "agent"), {})
