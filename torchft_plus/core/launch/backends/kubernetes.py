"""The Kubernetes backend (docs/clusters/kubernetes.md).

Jobs keep one agent pod per host running. The launcher watches these pods, and deletes them when the run is over.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from lighthouse.common.deadlines import launcher as deadlines
from lighthouse.common.kubernetes import ON_DEMAND_LABEL, KubernetesApi
from lighthouse.common.kubernetes import RUN_VARIABLE as RUN_VARIABLE
from lighthouse.common.web_api import ApiError
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch.backends.base import Backend, BackendContext, numbered_hosts
from torchft_plus.core.launch.backends.kubernetes_budget import DisruptionBudget
from torchft_plus.core.launch.backends.kubernetes_pods import GROUP_LABEL, HostPods
from torchft_plus.core.launch.cluster.fleet import Loss
from torchft_plus.core.launch.policy.host_status import Allocation, HostPhase, HostStatus, Offer, Protection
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
        self._name = name
        self._config_map = f"/api/v1/{namespace}/configmaps/{name}-run"

    def uid(self) -> str:
        """Return the UID of the run's ConfigMap, which outlasts the launcher's Job but not the run. Raises ConfigError."""
        try:
            return self.api.call("GET", self._config_map)[1]["metadata"]["uid"]
        except ApiError as error:
            raise ConfigError(
                f"the launcher cannot read the run's ConfigMap, whose UID names the run folder: {error}."
            ) from error

    def job_sets(self) -> list[Any]:
        """Return the run's JobSets. Raises ApiError."""
        return self.api.call("GET", self._job_sets)[1]["items"]

    def set_running(self, group: str, is_running: bool) -> None:
        """Resume or suspend the JobSet of one group's hosts. Raises ApiError."""
        path = f"{self._job_sets.partition('?')[0]}/{self._name}-g{group}"
        self.api.call("PATCH", path, {"spec": {"suspend": not is_running}}, allowed=(404,))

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
    """Uses the pods of one run as hosts. The JobSets that run on demand are its allocations.

    Args:
        hosts: The host names, from ``numbered_hosts``.
        name: The run's name, which its pods carry as a label.

    Raises:
        ConfigError: The launcher is not running in a pod, or cannot list the JobSets.
    """

    def __init__(self, hosts: Sequence[str], name: str) -> None:
        self._run = KubernetesRun(name)
        try:
            job_sets = self._run.job_sets()
        except ApiError as error:
            raise ConfigError(f"the launcher cannot list the run's JobSets: {error}.") from error
        self._all_hosts = tuple(hosts)
        self._group_hosts: dict[str, Allocation] = {}
        for host in hosts:
            self._group_hosts[_group_of(host)] = (*self._hosts_of(_group_of(host)), host)
        self._is_wanted = _on_demand(job_sets)
        """For each JobSet that runs on demand, whether it should."""
        self._to_suspend: set[str] = set()
        """Those that were released, even if they are wanted again. Their pods may be drained or faulty."""
        allocations = tuple(self._hosts_of(group) for group in sorted(self._is_wanted, key=int))
        super().__init__(
            [host for host in hosts if self._is_wanted.get(_group_of(host), True)],
            Offer(tuple(filter(None, allocations)), can_release=True, can_replace=True),
        )
        self._api = self._run.api
        self._pods_path = f"/api/v1/namespaces/{self._api.namespace}/pods"
        self._selector = f"{RUN_LABEL}={name},{_COMPONENT}+in+(host,worker)"
        self._pods = HostPods()
        self._lock = threading.Lock()
        self._listed: dict[str, HostStatus] = {}
        self._statuses: dict[str, HostStatus] = {}
        self._publish()
        self._losses: queue.SimpleQueue[Loss] = queue.SimpleQueue()
        self._to_replace: queue.SimpleQueue[tuple[str, str]] = queue.SimpleQueue()
        self._budget = DisruptionBudget(self._api, name)
        self._protection: Protection | None = None
        self._wake = threading.Event()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="kubernetes", daemon=True)
        self._thread.start()

    def observe(self) -> Mapping[str, HostStatus]:
        return self._statuses

    def poll(self) -> list[Loss]:
        return [self._losses.get() for _ in range(self._losses.qsize())]

    def request(self, allocation: Allocation) -> None:
        self._is_wanted[_group_of(allocation[0])] = True
        self._publish()

    def release(self, allocation: Allocation) -> None:
        self._is_wanted[_group_of(allocation[0])] = False
        self._to_suspend.add(_group_of(allocation[0]))
        self._publish()

    def replace(self, host: str, instance: str) -> None:
        self._to_replace.put((host, instance))

    def protect(self, protection: Protection) -> None:
        self._protection = protection
        self._wake.set()

    def close(self, keep_agents: bool) -> None:
        self._closing.set()
        self._wake.set()
        self._thread.join(_POLL_S)
        if not keep_agents:
            if self._protection is not None:
                _try("open the disruption budget", lambda: self._budget.keep(Protection(), {}, ()))
            self._run.end()

    def _hosts_of(self, group: str) -> Allocation:
        return self._group_hosts.get(group, ())

    def _publish(self) -> None:
        with self._lock:
            unwanted = [host for host in self._all_hosts if not self._is_wanted.get(_group_of(host), True)]
            self._statuses = self._listed | dict.fromkeys(unwanted, HostStatus(HostPhase.RELEASED))

    def _watch(self) -> None:
        has_warned = False
        while not self._closing.is_set():
            try:
                self._review_pods()
                job_sets = self._run.job_sets()
                suspended = _suspended(job_sets)
                self._listed = {host: self._status_of(host, suspended) for host in self._all_hosts}
                self._publish()
                self._scale(_on_demand(job_sets))
                if self._protection is not None:
                    self._budget.keep(self._protection, self._job_of(job_sets), self._pods.ready_hosts())
                has_warned = False
            except ApiError as error:  # A silent agent still reveals a loss, though not with certainty.
                if not has_warned:
                    logger.warning(
                        "The launcher cannot watch or change the hosts' pods, and keeps trying: %s", error
                    )
                has_warned = True
            self._wake.wait(_POLL_S)
            self._wake.clear()

    def _job_of(self, job_sets: Sequence[Any]) -> dict[str, str]:
        jobs: dict[str, str] = {}
        for job_set in job_sets:
            replicated = job_set["spec"]["replicatedJobs"][0]
            label = replicated["template"]["spec"]["template"]["metadata"]["labels"].get(GROUP_LABEL)
            for index in range(replicated.get("replicas", 1)):
                name = f"{job_set['metadata']['name']}-hosts-{index}"
                jobs |= dict.fromkeys(self._hosts_of(label or str(index)), name)
        return jobs

    def _status_of(self, host: str, suspended: Mapping[str | None, str]) -> HostStatus:
        group = _group_of(host)
        name = suspended.get(group)
        if name is None and group.isdecimal():
            name = suspended.get(None)
        if name is not None:
            return HostStatus(HostPhase.QUEUED, f"the JobSet {name} is suspended")
        return self._pods.status_of(host)

    def _review_pods(self) -> None:
        pods = self._api.call("GET", f"{self._pods_path}?labelSelector={self._selector}")[1]["items"]
        for loss in self._pods.update(pods, time.monotonic()):
            self._losses.put(loss)
        while not self._to_replace.empty():
            self._pods.give_up(*self._to_replace.get())
        for pod in self._pods.to_delete(time.monotonic()):
            self._delete(pod)

    def _scale(self, is_running: Mapping[str, bool]) -> None:
        released = set(self._to_suspend)
        wanted = {group for group, is_wanted in self._is_wanted.items() if is_wanted} - released
        for group in is_running:
            if is_running[group] != (group in wanted):
                self._run.set_running(group, group in wanted)
        self._to_suspend.difference_update(released)

    def _delete(self, pod: Any) -> None:
        name, node = pod["metadata"]["name"], pod["spec"].get("nodeName")
        body = {"preconditions": {"uid": pod["metadata"]["uid"]}}
        self._api.call("DELETE", f"{self._pods_path}/{name}", body, allowed=(404, 409))
        logger.warning("Deleted the pod %s. If its node is faulty, run: kubectl cordon %s", name, node)


def _group_of(host: str) -> str:
    return host.removeprefix("host-").rpartition("-")[0]


def _on_demand(job_sets: Sequence[Any]) -> dict[str, bool]:
    """Return the values of ``ON_DEMAND_LABEL``, each with whether its JobSet runs."""
    return {
        job_set["metadata"]["labels"][ON_DEMAND_LABEL]: not job_set["spec"].get("suspend")
        for job_set in job_sets
        if ON_DEMAND_LABEL in job_set["metadata"]["labels"]
    }


def _suspended(job_sets: Sequence[Any]) -> dict[str | None, str]:
    """Return the names of the suspended JobSets by their groups. That of None has the hosts of all groups."""
    names: dict[str | None, str] = {}
    for job_set in job_sets:
        if job_set["spec"].get("suspend"):
            pod = job_set["spec"]["replicatedJobs"][0]["template"]["spec"]["template"]
            names[pod["metadata"]["labels"].get(GROUP_LABEL)] = job_set["metadata"]["name"]
    return names


def make(context: BackendContext) -> Backend:
    """Create the backend. Raises ConfigError."""
    run = context.run
    hosts = numbered_hosts(run, run.launch.most_hosts) + run.worker_layout.host_names
    return KubernetesBackend(hosts, context.environment.get(RUN_VARIABLE, ""))
