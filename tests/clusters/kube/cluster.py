"""The whole cluster, and what its user and its faults do to a run named "demo"."""

from __future__ import annotations

import contextlib
import shutil
import subprocess
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from cluster_run import PROGRAM, ROOT

from kube import job_sets
from kube.control_plane import CORE, JOBS, PODS, ControlPlane
from kube.nodes import Nodes, Pod

_PROGRAMS = ("kube-apiserver", "kube-controller-manager", "kube-scheduler", "kube-proxy", "kubectl", "etcd")


class Cluster:
    """Eight nodes, and the ReadWriteMany claim "data", whose files are in the folder ``data``."""

    def __init__(self, server: ControlPlane, data: Path) -> None:
        self.server = server
        self.data = data
        self.nodes = Nodes(server, 8)
        server.start_controllers()
        size = {"storage": "1Gi"}
        for kind, spec in (
            ("PersistentVolume", {"capacity": size, "hostPath": {"path": str(data)}}),
            ("PersistentVolumeClaim", {"resources": {"requests": size}, "volumeName": "data"}),
        ):
            spec["accessModes"] = ["ReadWriteMany"]
            server.create({"apiVersion": "v1", "kind": kind, "metadata": {"name": "data"}, "spec": spec})
        self._closing = threading.Event()
        self._thread = ThreadPoolExecutor(1)
        self._loop = self._thread.submit(self._reconcile)
        self.until(self._has_services, "kube-proxy")

    def _has_services(self) -> bool:
        with self.server.network.inside():
            return b"DNAT" in subprocess.check_output(["iptables-save"], timeout=60)

    def _reconcile(self) -> None:
        current = self.server.watch(job_sets.JOB_SETS)
        seen: dict[str, Any] = {}
        while not self._closing.wait(0.2):
            self.nodes.tick()
            for uid, job_set in current.copy().items():
                if seen.get(uid) is not job_set:
                    seen[uid] = job_set
                    job_sets.reconcile(self.server, job_set)

    def until(self, condition: Callable[[], Any], what: str, timeout_s: float = 400) -> Any:
        """Return the first true result of ``condition``."""
        end_s = time.monotonic() + timeout_s
        while not (result := condition()):
            if self._loop.done():
                self._loop.result()
            assert time.monotonic() < end_s, f"timed out waiting for {what}"
            time.sleep(0.5)
        return result

    def render(self, *words: object) -> str:
        command = [
            *PROGRAM,
            "kubernetes",
            *map(str, words),
            "--name=demo",
            "--image=tests",
            "--data-claim=data",
        ]
        return subprocess.check_output(command, cwd=ROOT, text=True, timeout=400)

    def apply(self, *words: object) -> None:
        """Pipe ``torchft-plus kubernetes`` into ``kubectl apply``."""
        self.server.client("kubectl", "apply", "-f", "-", text=self.render(*words))

    def install(self, *words: object) -> None:
        """Like ``apply``, through the Helm chart."""
        self.server.client(
            "helm", "install", "demo", f"{ROOT}/configs/helm", "-f", "-", text=self.render(*words, "--values")
        )

    def run_folder(self) -> Path:
        uid = self.server.call("GET", f"{CORE}/configmaps/demo-run")["metadata"]["uid"]
        return self.data / f"runs/demo-{uid}"

    def pods(self, part: str = "") -> list[Pod]:
        """Return the pods so far of a part of the run, such as "launcher" or "g0", oldest first."""
        return [pod for pod in self.nodes.pods.copy().values() if pod.name.startswith(f"demo-{part}")]

    def running(self, part: str = "") -> list[Pod]:
        return [pod for pod in self.pods(part) if pod.is_running]

    def ready(self, part: str) -> Pod:
        return self.until(lambda: [pod for pod in self.running(part) if pod.is_ready], f"a pod of {part}")[-1]

    def tool(self, *words: str) -> str:
        """Run a torchft-plus command in the Lighthouse's pod, as the manual does."""
        return self.ready("lighthouse").execute("python", "-m", "torchft_plus", *words)

    def evict(self, pod: Pod) -> bool:
        """Ask for an eviction, as the drain of a node does. Return whether the disruption budget has allowed it."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        return self.server.call("POST", f"{PODS}/{pod.name}/eviction", eviction, (429,)) is not None

    def drain(self, pod: Pod) -> None:
        """Drain the pod's node."""
        self.server.client("kubectl", "drain", pod.node, "--delete-emptydir-data")

    def preempt(self, pod: Pod) -> None:
        """Let the scheduler take the pod's node for a short pod of a higher priority."""
        spec = {
            "priorityClassName": "system-cluster-critical",
            "nodeSelector": {"kubernetes.io/hostname": pod.node},
            "serviceAccountName": "demo-lighthouse",
            "restartPolicy": "Never",
            "containers": [{"name": "main", "image": "tests", "command": ["sleep"], "args": ["1"]}],
        }
        self.server.create({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "urgent"}, "spec": spec})

    def kill(self, *pods: Pod) -> None:
        """Kill the pods' processes, and delete the pods by force."""
        for pod in pods:
            pod.process.kill()
        for pod in pods:
            self.server.call("DELETE", f"{PODS}/{pod.name}?gracePeriodSeconds=0")

    def lose_host(self, host: str) -> None:
        """Cut the power of the node that has the host "host-G-N"."""
        _, group, index = host.split("-")
        self.nodes.alive.remove(self.ready(f"g{group}-hosts-0-{index}").node)

    def exit_status(self) -> int | None:
        return self.await_end() if self.result() else None

    def result(self) -> str:
        """Return "Complete" or "Failed" once the launcher's Job has ended."""
        conditions = self.server.call("GET", f"{JOBS}/demo-launcher")["status"].get("conditions", ())
        return next((one["type"] for one in conditions if one["type"] in ("Complete", "Failed")), "")

    def await_end(self, timeout_s: float = 400) -> int:
        """Return the launcher's exit status. Its Job must agree, its log must be kept, and the hosts must be freed."""
        result = self.until(self.result, "the launcher's Job to end", timeout_s)
        launcher = self.pods("launcher")[-1]
        assert (result == "Complete") == (launcher.process.returncode == 0)
        self.until(lambda: self.running() == self.running("lighthouse"), "the hosts to be freed")
        assert not self.server.call("GET", job_sets.JOB_SETS)["items"]
        assert "deletionTimestamp" not in self.server.call("GET", f"{PODS}/{launcher.name}")["metadata"]
        return launcher.process.returncode

    def close(self) -> None:
        self._closing.set()
        self._thread.shutdown()
        self.nodes.close()
        for pod in self.pods():
            print(f"== {pod.name} on {pod.node}\n{pod.log.read_text(errors='replace')[-5000:]}")
        self._loop.result()


@pytest.fixture
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    if not all(map(shutil.which, _PROGRAMS)):
        pytest.skip("needs conda-forge's kubernetes-server and kubernetes-client, and etcd")
    with contextlib.ExitStack() as cleanup:
        control_plane = ControlPlane(tmp_path_factory.mktemp("kubernetes"), cleanup)
        job_sets.define(control_plane)
        yield control_plane


@pytest.fixture
def cluster(server: ControlPlane, tmp_path: Path) -> Iterator[Cluster]:
    with contextlib.closing(Cluster(server, tmp_path)) as made:
        yield made
