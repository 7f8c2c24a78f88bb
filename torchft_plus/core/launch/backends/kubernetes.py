"""The Kubernetes backend (docs/clusters/kubernetes.md).

Jobs keep one agent pod per host running. The launcher watches these pods, and deletes them when the run is over.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import Any

from lighthouse.common.deadlines import launcher as deadlines
from lighthouse.common.kubernetes import ON_DEMAND_LABEL, KubernetesApi
from lighthouse.common.kubernetes import RUN_VARIABLE as RUN_VARIABLE
from lighthouse.common.web_api import ApiError
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.backends.base import Backend
from torchft_plus.core.launch.backends.kubernetes_pods import HostPods
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.loggers import get_logger

logger = get_logger("core.launch.backends.kubernetes", former="launch.backends.kubernetes")

RUN_LABEL = "torchft-plus/run"
_COMPONENT = "app.kubernetes.io/component"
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
        self._pods = HostPods()
        self._connected: queue.SimpleQueue[str] = queue.SimpleQueue()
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
        """Note the connection, but add no host: an agent of the reserve is in a pod that is being deleted."""
        self._connected.put(host)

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
        """Delete the pod of the host's last agent, unless its Job has already replaced that pod."""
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
                self._review_pods()
                self._scale()
                has_warned = False
            except ApiError as error:  # A silent agent still reveals a loss, though not with certainty.
                if not has_warned:
                    logger.warning(
                        "The launcher cannot watch or change the hosts' pods, and keeps trying: %s", error
                    )
                has_warned = True
            self._closing.wait(_POLL_S)

    def _review_pods(self) -> None:
        # Only the agents that have connected before the call are sure to have their pod in its result.
        connections = self._connected.qsize()
        pods = self._api.call("GET", f"{self._pods_path}?labelSelector={self._selector}")[1]["items"]
        for loss in self._pods.update(pods, time.monotonic()):
            self._losses.put(loss)
        for _ in range(connections):
            self._pods.note_connection(self._connected.get())
        while not self._to_replace.empty():
            self._pods.give_up(self._to_replace.get())
        for pod in self._pods.to_delete(time.monotonic()):
            self._delete(pod)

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


def _group_of(host: str) -> str:
    return host.removeprefix("host-").rpartition("-")[0]
