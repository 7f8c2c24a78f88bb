"""The start and the end of a run on Kubernetes: the launcher's own Job and pod, and the last state of the JobSets."""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial

from lighthouse.common.kubernetes import DIGEST_VARIABLE, KubernetesApi
from lighthouse.common.web_api import ApiError
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.backends.kubernetes_objects import (
    RUN_LABEL,
    JobSet,
    Json,
    Paths,
    Write,
    delete_pod,
    patch_job_set,
    read_job_set,
    read_pod,
)
from torchft_plus.core.launch.backends.kubernetes_watch import list_all

logger = logging.getLogger(__name__)

_RETRY_PAUSE_S = 2.0
_LAUNCHER_RETRIES = 100
_MOST_PASSES = 5


class KubernetesRun:
    """The objects of one run, in the launcher's namespace.

    Raises:
        ConfigError: The launcher is not running in a pod of the run's manifests.
    """

    def __init__(self, name: str) -> None:
        try:
            self.api = KubernetesApi()
        except ApiError as error:
            raise ConfigError(
                f'launch.backend is "kubernetes", but {error}: apply the manifests from'
                " `torchft-plus kubernetes FILE`."
            ) from error
        digest = os.environ.get(DIGEST_VARIABLE)
        if not digest:
            raise ConfigError(
                f"the launcher's pod does not set {DIGEST_VARIABLE}: remove the run, and apply the manifests from"
                " this release's `torchft-plus kubernetes FILE`."
            )
        self.paths = Paths(self.api.namespace, name, digest)
        self._job = f"/apis/batch/v1/namespaces/{self.api.namespace}/jobs/{name}-launcher"
        self._config_map = f"/api/v1/namespaces/{self.api.namespace}/configmaps/{name}-run"
        self.has_ended = False

    def uid(self) -> str:
        """Return the UID of the run's ConfigMap, which outlasts the launcher's Job but not the run. Raises ConfigError."""
        try:
            return self.api.call("GET", self._config_map)[1]["metadata"]["uid"]
        except ApiError as error:
            raise ConfigError(
                f"the launcher cannot read the run's ConfigMap, whose UID names the run: {error}."
            ) from error

    def allow_retries(self) -> None:
        """Let the launcher's Job replace its pod many times. The manifests leave that field to the launcher."""

        def raise_limit() -> None:
            if self.api.call("GET", self._job)[1]["spec"].get("backoffLimit", 0) < _LAUNCHER_RETRIES:
                self.api.call("PATCH", self._job, {"spec": {"backoffLimit": _LAUNCHER_RETRIES}})

        attempt("raise the backoffLimit of the launcher's Job", raise_limit)

    def is_first_pod(self) -> bool:
        """Return whether this is the first pod of the launcher's Job, or False if the Job cannot be read."""
        return attempt("read the launcher's Job", self._failed_pods) == 0

    def other_containers(self) -> list[str]:
        """Return the containers that would keep this pod running after the launcher, such as an injected proxy."""
        pod = self._own_pod()
        containers = [] if pod is None else pod["spec"]["containers"]
        return [container["name"] for container in containers if container["name"] != "launcher"]

    def delete_own_pod(self) -> None:
        """Make the launcher's Job count this pod as failed, whatever its other containers do."""
        if (pod := self._own_pod()) is not None:
            write = delete_pod(self.paths, pod["metadata"]["name"], pod["metadata"]["uid"], has_exited=True)
            attempt("delete the launcher's pod", partial(self.send, write))

    def replace_hosts(self) -> None:
        """Delete the pods of all agents, so that their Jobs create new ones. The JobSets keep their quota."""

        def delete_pods() -> None:
            for pod in list_all(self.api, self.paths.agent_pods, read_pod)[0]:
                if pod.is_current:
                    self.send(delete_pod(self.paths, pod.name, pod.uid))

        attempt("delete the pods of the last try", delete_pods)

    def keep_job_sets(self) -> None:
        """Keep the JobSets from vanishing when their agents exit, after which an apply would start them again."""
        attempt("keep the run's JobSets", partial(self._change_job_sets, self._keep, set()))

    def end(self) -> None:
        """Free the hosts' pods and quota, and make this pod's exit status the result of its Job."""

        def stop_retries() -> None:
            # Any lower limit would fail the Job at once, and delete this pod with its log.
            self.api.call("PATCH", self._job, {"spec": {"backoffLimit": self._failed_pods()}})

        self.has_ended = True
        attempt("end the run's JobSets, so delete them with kubectl", partial(self._end_job_sets, set()))
        attempt("delete the pods that have other containers", self._hurry_other_containers)
        attempt("end the launcher's Job, so delete it with kubectl", stop_retries)

    def send(self, write: Write) -> bool:
        """Make a call, and return False if its object has changed or gone in the meantime. Raises ApiError."""
        return self.api.call(write.method, write.path, write.body, allowed=(404, 409))[0] < 400

    def _end_job_sets(self, done: set[str]) -> None:
        self._change_job_sets(lambda job_set: [*self._keep(job_set), self._complete(job_set)], done)

    def _change_job_sets(self, writes_for: Callable[[JobSet], list[Write]], done: set[str]) -> None:
        """Make the calls for each JobSet whose UID is not in ``done``, and add it there.

        The listing is repeated until it has no new one, because the manifests may still be being applied.
        """
        for _ in range(_MOST_PASSES):
            listed, _ = list_all(self.api, self.paths.own_job_sets, read_job_set)
            job_sets = [
                one for one in filter(self.paths.is_own, listed) if not (one.is_deleted or one.uid in done)
            ]
            if not job_sets:
                return
            for job_set in job_sets:
                if all(map(self.send, writes_for(job_set))):
                    done.add(job_set.uid)

    def _keep(self, job_set: JobSet) -> list[Write]:
        write = patch_job_set(self.paths, job_set, "keep a JobSet", ttlSecondsAfterFinished=None)
        return [write] if job_set.has_ttl else []

    def _complete(self, job_set: JobSet) -> Write:
        """JobSet deletes the Jobs of a completed JobSet, Kueue frees its quota, and no apply changes a status."""
        condition = {
            "type": "Completed",
            "status": "True",
            "reason": "RunEnded",
            "message": f"The run has ended. The Job {self.paths.name}-launcher has its result.",
            "lastTransitionTime": datetime.now(UTC).strftime("%Y-%m-%dT%H:%M:%SZ"),
        }
        body = {"status": {"conditions": [condition], "terminalState": "Completed"}}
        return Write("PATCH", f"{self.paths.job_sets}/{job_set.name}/status", body, "complete a JobSet")

    def _hurry_other_containers(self) -> None:
        """Delete the pods whose other containers still run.

        No rank is left to save, and a container that ignores SIGTERM would hold the GPUs for the whole grace period.
        """
        for pod in list_all(self.api, self.paths.agent_pods, read_pod)[0]:
            if pod.has_other_containers and not pod.has_ended:
                self.send(delete_pod(self.paths, pod.name, pod.uid, has_exited=True))

    def _own_pod(self) -> Json | None:
        """Return this process's pod, or None if it is not found.

        A pod has its name as its hostname, unless it is on the node's network, where meshes inject nothing.
        """
        selectors = (
            f"labelSelector={RUN_LABEL}={self.paths.name}&fieldSelector=metadata.name={socket.gethostname()}"
        )
        try:
            return next(iter(self.api.call("GET", f"{self.paths.pods}?{selectors}")[1]["items"]), None)
        except ApiError:
            return None

    def _failed_pods(self) -> int:
        status = self.api.call("GET", self._job)[1].get("status", {})
        return status.get("failed", 0) + len(status.get("uncountedTerminatedPods", {}).get("failed", ()))


def attempt[Result](action: str, call: Callable[[], Result]) -> Result | None:
    """Like ``persist``, but log the error and return None."""
    try:
        return persist(call)
    except ApiError as error:
        logger.error("Could not %s: %s", action, error)
        return None


def persist[Result](call: Callable[[], Result]) -> Result:
    """Return the result of ``call``, which is repeated for some time while the API server fails. Raises ApiError."""
    deadline_s: float | None = None
    while True:
        try:
            return call()
        except ApiError as error:
            # The time counts from the first failure, because the calls for a large run may take longer by themselves.
            deadline_s = deadline_s or time.monotonic() + deadlines.RELEASE_HOSTS_S
            if error.status in (403, 404) or time.monotonic() >= deadline_s:
                raise
        time.sleep(_RETRY_PAUSE_S)
