"""One submission of a ``KubernetesJob``, whose status comes from its pods."""

from __future__ import annotations

import contextlib
import importlib
import secrets
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import Any

from lighthouse.common.background_calls import ends_within, start_reading
from torchft_plus.core.launch.backends.monarch_agents import POLL_S, brief, logger
from torchft_plus.core.launch.backends.monarch_client import ClientAgents
from torchft_plus.core.launch.backends.monarch_job import JobContext, Submission
from torchft_plus.core.launch.backends.monarch_pods import MeshPods, read_worker_pod
from torchft_plus.core.launch.backends.slurm_status import ListedJob
from torchft_plus.core.launch.policy.host_status import Allocation, Cause, HostPhase, HostStatus

_WATCH_S = 15
"""The longest time between two listings of a mesh's pods."""
_CALL_S = 2 * _WATCH_S
"""The wait for the API server's answer to a listing or a watch."""
_WRITE_S = 70.0
"""The wait for the creation or deletion of a mesh. By then the API server has given the request up."""
_POLL_AFTER_ERROR_S = 5.0
_LONGEST_NAME = 52
"""The limit for a StatefulSet's name, because its pods get a label with that name and a hash."""


class KubernetesSubmission(Submission):
    """Leaves the waiting to its own thread, because ``state`` raises an error whenever the API server ends a watch.

    A mesh that the job creates gets a name that no other has had. The pods of an earlier one may stay for any time.
    """

    def __init__(self, job: Any, hosts: Allocation, context: JobContext) -> None:
        super().__init__(job, hosts, context)
        [(name, mesh)] = job._meshes.items()
        if mesh["provisioned"]:
            suffix = secrets.token_hex(4)
            unique = name[: _LONGEST_NAME - len(suffix)] + suffix
            mesh = mesh | {"label_selector": mesh["label_selector"].removesuffix(name) + unique}
            name = unique
            job._meshes = {name: mesh}
        self._name: str = name
        self._mesh: dict[str, Any] = mesh
        self._pods = MeshPods(name, mesh["num_replicas"])
        self._subject = f"its mesh {name}"
        self._has_listed = False
        self._kubernetes: Any = importlib.import_module("kubernetes")

    def statuses(self, listing: Mapping[str, ListedJob]) -> dict[str, HostStatus]:
        if self._status.phase is HostPhase.GONE or not self._has_listed:
            return super().statuses(listing)
        return {
            host: replace(status, instance=f"{self._number}.{status.instance}")
            for host, status in zip(self.hosts, self._pods.statuses, strict=False)
        }

    def _may_exist_after(self, error: Exception) -> bool:
        has_not_called = isinstance(error, RuntimeError | ValueError)
        return not (has_not_called or 400 <= _http_status(error) < 500)

    def _create(self) -> None:
        _write(self.job.apply)

    def _kill(self) -> None:
        _write(self.job.kill if self.job.active else self.job._kill)

    def _watch_job(self) -> None:
        try:
            agents = ClientAgents(self.job, self.hosts, self._context.start_s)
        except Exception as error:  # noqa: BLE001 - Pickling may raise anything.
            self.fail(f"its KubernetesJob cannot be pickled: {brief(error)}")
            return
        self.agents = agents
        errors = 0
        while self._status.phase is not HostPhase.GONE and not self._is_over.is_set():
            try:
                self.job._kubeconfig.load()  # Credentials expire.
                with self._kubernetes.client.ApiClient() as client:
                    self._follow(client, agents)
                errors = 0
            except Exception as error:  # noqa: BLE001 - The client's errors have no common class.
                errors += 1
                if _http_status(error) == 403 and not self._has_listed:
                    self.fail(f"the script's account may not list the pods of {self._subject}")
                elif errors == 3:  # A single broken connection is normal.
                    logger.warning(
                        "The launcher cannot follow the mesh %s, and keeps trying: %s",
                        self._name,
                        brief(error),
                    )
            self._is_over.wait(_POLL_AFTER_ERROR_S if errors else POLL_S)

    def _follow(self, client: Any, agents: ClientAgents) -> None:
        """List the pods, and wait until they may have changed."""
        list_pods = self._kubernetes.client.CoreV1Api(client).list_namespaced_pod
        query = {
            "namespace": self.job._namespace,
            "label_selector": self._mesh["label_selector"],
            "_request_timeout": _CALL_S,
        }
        listing = client.sanitize_for_serialization(list_pods(**query))
        pods = [read_worker_pod(pod, self._mesh["pod_rank_label"]) for pod in listing["items"]]
        self._pods.take(pods, time.monotonic())
        agents.workers = self._pods.workers
        self._has_listed = True
        status = self._pods.statuses[0]
        if status.phase is HostPhase.GONE:
            return  # Until the scheduler's thread retires this submission.
        if status.phase is HostPhase.QUEUED and self._mesh["provisioned"] and self._is_deleted(client):
            self.fail(f"{self._subject} was deleted", Cause.CANCELLED)
            return
        changes = self._kubernetes.watch.Watch().stream(
            list_pods,
            resource_version=listing["metadata"]["resourceVersion"],
            timeout_seconds=_WATCH_S,
            **query,
        )
        with contextlib.closing(changes):
            next(changes, None)

    def _is_deleted(self, client: Any) -> bool:
        try:
            self._kubernetes.client.CustomObjectsApi(client).get_namespaced_custom_object(
                "monarch.pytorch.org",
                "v1alpha1",
                self.job._namespace,
                "monarchmeshes",
                self._name,
                _request_timeout=_CALL_S,
            )
        except self._kubernetes.client.ApiException as error:
            return error.status == 404
        return False


def _write(call: Callable[[], None]) -> None:
    """Make one of Monarch's calls to the API server, which have no time limit of their own."""
    if not ends_within(calling := start_reading(call), _WRITE_S):
        raise TimeoutError("the API server does not answer")
    calling.result()


def _http_status(error: Exception) -> int:
    return getattr(error, "status", None) or 0
