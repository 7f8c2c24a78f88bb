"""Stands in for the kubelets: the nodes' heartbeats, and the life of each pod that the scheduler has bound to one."""

from __future__ import annotations

import contextlib
import math
import socket
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from kube import pod_spec, sandbox
from kube.control_plane import PODS, ControlPlane
from kube.network import GATEWAY, Namespace

_CAPACITY = {"cpu": "8", "memory": "128Gi", "pods": "1", "amd.com/gpu": "8", "rdma/rdma_shared_device_a": "1"}
"""A node takes one pod, so that its death has the same effect in every run."""
_HEARTBEAT_S = 10
_SERVING = b"\0\0\0\0\x02\x08\x01"
"""The reply of gRPC's health service."""


def _now() -> str:
    return time.strftime("%FT%TZ", time.gmtime())


class Nodes:
    """A node that is taken out of ``alive`` loses its power: its pods vanish from the network, and it reports nothing."""

    def __init__(self, server: ControlPlane, count: int) -> None:
        self.server = server
        self.alive = {f"node{index}" for index in range(count)}
        self.objects = server.watch(PODS)
        self.pods: dict[str, Pod] = {}
        """Every pod that a node has accepted, by its UID."""
        self.threads = ThreadPoolExecutor(100)
        self._beat_at_s = 0.0
        for name in self.alive:
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
            status = {"capacity": _CAPACITY, "addresses": [{"type": "InternalIP", "address": GATEWAY}]}
            server.create({"apiVersion": "v1", "kind": "Node", "metadata": metadata, "status": status})

    def tick(self) -> None:
        if time.monotonic() >= self._beat_at_s:
            self._beat_at_s = time.monotonic() + _HEARTBEAT_S
            ready = {"type": "Ready", "status": "True", "lastHeartbeatTime": _now()}
            for name in self.alive.copy():
                self.server.patch(f"/api/v1/nodes/{name}/status", {"status": {"conditions": [ready]}})
        for uid, made in self.objects.copy().items():
            if uid not in self.pods and made["spec"].get("nodeName") in self.alive:
                self.pods[uid] = Pod(self, made)
        for pod in self.pods.values():
            if pod.life.done():
                pod.life.result()

    def close(self) -> None:
        self.alive.clear()
        self.threads.shutdown()


class Pod:
    """Runs one pod on a thread."""

    def __init__(self, nodes: Nodes, made: Any) -> None:
        self.name = made["metadata"]["name"]
        self.node = made["spec"]["nodeName"]
        self.log = nodes.server.folder / "pods" / f"{self.name}.log"
        self.process: subprocess.Popen[bytes] | None = None
        self.is_ready = False
        self._nodes = nodes
        self._server = nodes.server
        self._made = made
        self._spec = made["spec"]["containers"][0]
        self._folder = self.log.with_suffix("")
        self._began = _now()
        self._restarts = 0
        self._network = Namespace()
        self._address = self._server.network.connect(self._network)
        self._container = pod_spec.resolve(self._server, made, self._folder / "volumes")
        self.life = nodes.threads.submit(self._live)

    @property
    def is_running(self) -> bool:
        return self._has_power and self.process is not None and self.process.poll() is None

    def execute(self, *command: str) -> str:
        return sandbox.execute(self._container, self.process.pid, *command)

    @property
    def _has_power(self) -> bool:
        return self.node in self._nodes.alive

    @property
    def _grace_s(self) -> int | None:
        """None until the pod is deleted. A kubelet grants at least two seconds."""
        made = self._nodes.objects.get(self._made["metadata"]["uid"])
        seconds = made["metadata"].get("deletionGracePeriodSeconds") if made else 0
        return None if seconds is None else max(2, seconds)

    def _live(self) -> None:
        with contextlib.closing(self._network):
            end = self._run_container()
            while self._made["spec"]["restartPolicy"] == "Always":
                self._report("Running", terminated=end)
                if self._await_deletion(10 * self._restarts):
                    break
                self._restarts += 1
                end = self._run_container()
            self._network.ip("link delete eth0")
        self._report("Failed" if end["exitCode"] else "Succeeded", terminated=end)
        self._await_deletion(math.inf)
        if self._has_power:
            self._server.call("DELETE", f"{PODS}/{self.name}?gracePeriodSeconds=0", allowed=(404,))

    def _await_deletion(self, seconds: float) -> bool:
        end_s = time.monotonic() + seconds
        while self._has_power and self._grace_s is None:
            if time.monotonic() >= end_s:
                return False
            time.sleep(0.2)
        return True

    def _run_container(self) -> dict[str, Any]:
        """Return the container's state when it has ended."""
        root = self._folder / f"root{self._restarts}"
        self.process = sandbox.start(self._container, root, self._network, self._address, self.log)
        try:
            self._report("Running", running={})
            self._attend()
            if not self._has_power:
                self._network.ip("link set eth0 down")
        finally:
            self.is_ready = False
            self.process.kill()
            status = self.process.wait()
        if not status:
            return {"exitCode": 0, "reason": "Completed"}
        end = {"exitCode": status if status > 0 else 128 - status, "reason": "Error"}
        if self._spec["terminationMessagePolicy"] == "FallbackToLogsOnError":
            end["message"] = self.log.read_text(errors="replace")[-2048:]
        return end

    def _attend(self) -> None:
        """Probe the container until it exits, its grace period ends, or its node dies."""
        probe = self._spec.get("readinessProbe", {"periodSeconds": math.inf, "failureThreshold": 1})
        probe_at_s = 0.0
        kill_at_s = math.inf
        failures = math.inf
        while self.is_running and (now_s := time.monotonic()) < kill_at_s:
            if (grace_s := self._grace_s) is not None:
                if kill_at_s == math.inf:
                    self.process.terminate()
                kill_at_s = min(kill_at_s, now_s + grace_s)
            if now_s >= probe_at_s:
                probe_at_s = now_s + probe["periodSeconds"]
                failures = 0 if "readinessProbe" not in self._spec or self._passes(probe) else failures + 1
                if self.is_ready != (failures < probe["failureThreshold"]):
                    self.is_ready = not self.is_ready
                    self._report("Running", running={})
            time.sleep(0.1)

    def _passes(self, probe: Any) -> bool:
        with self._server.network.inside():
            if "tcpSocket" in probe:
                with socket.socket() as connection:
                    connection.settimeout(probe["timeoutSeconds"])
                    return connection.connect_ex((self._address, probe["tcpSocket"]["port"])) == 0
            # grpcio would connect from its own threads, which are in another namespace.
            url = f"http://{self._address}:{probe['grpc']['port']}/grpc.health.v1.Health/Check"
            command = ["curl", "--noproxy", "*", "--http2-prior-knowledge", f"-m{probe['timeoutSeconds']}"]
            command += ["-Hcontent-type: application/grpc", "-Hte: trailers", "--data-binary", "@-", url]
            return subprocess.run(command, input=bytes(5), capture_output=True, timeout=60).stdout == _SERVING

    def _report(self, phase: str, **state: object) -> None:
        container = {key: self._spec[key] for key in ("name", "image")}
        container |= {"state": state, "ready": self.is_ready, "restartCount": self._restarts}
        status = {
            "phase": phase,
            "startTime": self._began,
            "podIP": self._address,
            "conditions": [{"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": _now()}],
            "containerStatuses": [container],
        }
        if "terminated" in state:  # A Job's delay before the next pod counts from here.
            state["terminated"]["finishedAt"] = _now()
        if self._has_power:
            self._server.patch(f"{PODS}/{self.name}/status", {"status": status}, "strategic-merge")
