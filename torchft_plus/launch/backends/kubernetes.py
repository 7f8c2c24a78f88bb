"""The Kubernetes backend. Jobs keep one agent pod per host running, and the launcher watches them (docs/clusters/kubernetes.md)."""

from __future__ import annotations

import logging
import queue
import threading
from collections.abc import Sequence
from typing import Any

from lighthouse.common.kubernetes import KubernetesApi
from lighthouse.common.web_api import ApiError
from torchft_plus.config import ConfigError
from torchft_plus.launch.backends.base import Backend
from torchft_plus.launch.fleet import Loss

logger = logging.getLogger(__name__)

RUN_LABEL = "torchft-plus/run"
GROUP_LABEL = "torchft-plus/group"
"""With one JobSet for all groups, JobSet's own index of the Job stands in for it."""
_JOB_INDEX = "jobset.sigs.k8s.io/job-index"
_POD_INDEX = "batch.kubernetes.io/job-completion-index"
_LOOK_S = 2.0


class KubernetesBackend(Backend):
    """The pods of one run, in the launcher's own namespace.

    Args:
        hosts: see ``numbered_hosts``.
        name: of the run, which its pods have as a label.

    Raises:
        ConfigError: The launcher is not running in a pod.
    """

    def __init__(self, hosts: Sequence[str], name: str) -> None:
        super().__init__(hosts)
        try:
            self._api = KubernetesApi()
        except ApiError as error:
            raise ConfigError(
                f'launch.backend is "kubernetes", but {error}: apply the manifests from `torchft-plus kubernetes FILE`.'
            ) from error
        self._pods_path = f"/api/v1/namespaces/{self._api.namespace}/pods"
        self._selector = f"{RUN_LABEL}={name},app.kubernetes.io/component=host"
        self._running: dict[str, tuple[str, str]] = {}
        """By host, the name and the uid of the pod whose container was last seen running."""
        self._losses: queue.SimpleQueue[Loss] = queue.SimpleQueue()
        self._to_replace: queue.SimpleQueue[str] = queue.SimpleQueue()
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._watch, name="kubernetes", daemon=True)
        self._thread.start()

    def poll(self) -> list[Loss]:
        return [self._losses.get() for _ in range(self._losses.qsize())]

    def replace(self, host: str) -> None:
        """Its pod is deleted, so that JobSet makes another, which may come to another node."""
        self._to_replace.put(host)

    def close(self, keep_agents: bool) -> None:
        self._closing.set()
        self._thread.join(_LOOK_S)

    def _watch(self) -> None:
        has_complained = False
        while not self._closing.is_set():
            try:
                self._look()
                while not self._to_replace.empty():
                    if pod := self._running.get(self._to_replace.get()):
                        body = {"preconditions": {"uid": pod[1]}}
                        self._api.call("DELETE", f"{self._pods_path}/{pod[0]}", body, allowed=(404, 409))
                has_complained = False
            except (
                ApiError
            ) as error:  # The agents' own silence still tells of a loss, only without certainty.
                if not has_complained:
                    logger.warning("the pods cannot be watched: %s", error)
                has_complained = True
            self._closing.wait(_LOOK_S)

    def _look(self) -> None:
        pods = self._api.call("GET", f"{self._pods_path}?labelSelector={self._selector}")[1]["items"]
        by_uid = {pod["metadata"]["uid"]: pod for pod in pods}
        running = {_host_of(pod): pod["metadata"] for pod in pods if "running" in _container_state(pod)}
        for host, (name, uid) in list(self._running.items()):
            ended = _container_state(by_uid.get(uid, {})).get("terminated")
            if uid not in by_uid or ended:
                del self._running[host]
                # A pod that is only deleted may run on, on a node that is cut off. So may one whose end the kubelet has not seen.
                certain = (
                    bool(ended) and ended.get("reason") != "ContainerStatusUnknown" and host not in running
                )
                how = (
                    f"has ended ({ended.get('reason')}, status {ended.get('exitCode')})"
                    if ended
                    else "is deleted"
                )
                self._losses.put(Loss(host, f"its pod {name} {how}", certain))
        self._running |= {host: (meta["name"], meta["uid"]) for host, meta in running.items()}


def _host_of(pod: dict[str, Any]) -> str:
    told = pod["metadata"].get("annotations", {}) | pod["metadata"].get("labels", {})
    return f"host-{told.get(GROUP_LABEL, told.get(_JOB_INDEX))}-{told.get(_POD_INDEX)}"


def _container_state(pod: dict[str, Any]) -> dict[str, Any]:
    statuses = pod.get("status", {}).get("containerStatuses", [])
    return next((one.get("state", {}) for one in statuses if one.get("name") == "agent"), {})
