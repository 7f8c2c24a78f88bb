"""The whole cluster, and what its user and its faults do to a run named "demo"."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cluster_run import PROGRAM, ROOT

from kube import cgroups, job_sets
from kube.control_plane import CORE, JOBS, PODS, ControlPlane
from kube.images import IMAGE
from kube.nodes import DEVICE, NAMES, Nodes
from kube.pods import Pod, Pods
from kube.programs import missing, tail

_ON_FIRST_NODE = {"spec": {"nodeSelector": {"kubernetes.io/hostname": NAMES[0]}}}
PLACEMENT = {
    # All nodes share this machine's cores, of which there may be only two.
    "all": {"container": {"resources": {"requests": {"cpu": "400m", "memory": "100Mi"}}}},
    "host": {"container": {"resources": {"limits": {DEVICE: 1}}}},
    "launcher": _ON_FIRST_NODE,
    "lighthouse": _ON_FIRST_NODE,
}
"""A pod patch that gives each host its own node, so that a node's fault has the same effect in every run."""


class Cluster:
    """Four nodes, and the ReadWriteMany claim "data", whose files are in the folder ``data``. ``cleanup`` ends it."""

    def __init__(self, server: ControlPlane, data: Path, cleanup: contextlib.ExitStack) -> None:
        self.server = server
        self.until = server.until
        self.data = data
        self.manifests = ""
        """What ``apply`` has last applied."""
        self._pods = Pods(server)
        server.start_controllers()
        self.nodes = Nodes(server, cleanup)
        job_sets.start_controller(server)
        server.repeat(self._pods.keep_logs)
        self._create_claim()
        self.nodes.await_ready()

    def _create_claim(self) -> None:
        self.data.chmod(0o777)  # A pod may run as any user.
        size = {"storage": "1Gi"}
        for kind, spec in (
            ("PersistentVolume", {"capacity": size, "hostPath": {"path": str(self.data)}}),
            ("PersistentVolumeClaim", {"resources": {"requests": size}, "volumeName": "data"}),
        ):
            spec["accessModes"] = ["ReadWriteMany"]
            self.server.create({"apiVersion": "v1", "kind": kind, "metadata": {"name": "data"}, "spec": spec})

    def kubectl(self, *words: str, text: str = "") -> str:
        return self.server.client("kubectl", *words, text=text)

    def patch_option(self, patch: dict[str, Any]) -> str:
        """Write a pod patch to a file, and return the option that names it."""
        file = self.server.folder / f"patch{len(list(self.server.folder.glob('patch*')))}.json"
        file.write_text(json.dumps(patch))
        return f"--pod-patch={file}"

    def render(self, file: Path, *options: str) -> str:
        """Return the output of ``torchft-plus kubernetes``."""
        ours = ["--name=demo", f"--image={IMAGE}", "--data-claim=data", self.patch_option(PLACEMENT)]
        command = [*PROGRAM, "kubernetes", str(file), *ours, *options]
        return subprocess.check_output(command, cwd=ROOT, text=True, timeout=400)

    def apply(self, file: Path, *options: str) -> None:
        """Pipe ``torchft-plus kubernetes`` into ``kubectl apply``."""
        self.manifests = self.render(file, *options)
        self.apply_again()

    def apply_again(self, *flags: str) -> str:
        return self.kubectl("apply", *flags, "-f", "-", text=self.manifests)

    def run_folder(self) -> Path:
        uid = self.server.call("GET", f"{CORE}/configmaps/demo-run")["metadata"]["uid"]
        return self.data / f"runs/demo-{uid}"

    def pods(self, part: str = "") -> list[Pod]:
        """Return the pods so far of a part of the run, such as "launcher" or "g0", oldest first."""
        return self.pods_named(f"demo-{part}")

    def pods_named(self, start: str) -> list[Pod]:
        return [pod for pod in self._pods.all() if pod.name.startswith(start)]

    def running(self, part: str = "") -> list[Pod]:
        return [pod for pod in self.pods(part) if pod.is_running and self.nodes.has_power(pod.node)]

    def ready(self, part: str) -> Pod:
        return self.until(lambda: [pod for pod in self.running(part) if pod.is_ready], f"a pod of {part}")[-1]

    def occupying(self) -> list[Pod]:
        """Return the hosts' pods that occupy a living node, or wait for one."""
        hosts = [pod for pod in self.pods("g") if pod.holds_resources]
        return [pod for pod in hosts if pod.node is None or self.nodes.has_power(pod.node)]

    def tool(self, *words: str) -> str:
        """Run a torchft-plus command in the Lighthouse's pod, as the manual does."""
        return self.ready("lighthouse").execute("python", "-m", "torchft_plus", *words)

    def evict(self, pod: Pod, dry_run: bool = False) -> bool:
        """Ask once for an eviction, as the drain of a node does. Return whether the disruption budget has allowed it."""
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod.name}}
        path = f"{PODS}/{pod.name}/eviction{'?dryRun=All' if dry_run else ''}"
        return self.server.call("POST", path, eviction, (429,)) is not None

    def preempt(self, pod: Pod) -> None:
        """Let the scheduler take a host's default request for a short pod of a higher priority."""
        main = {"name": "main", "image": IMAGE, "command": ["true"], "resources": {"requests": {"cpu": 1}}}
        spec = {
            "priorityClassName": "system-cluster-critical",
            "nodeSelector": {"kubernetes.io/hostname": pod.node},
            "restartPolicy": "Never",
            "containers": [main],
        }
        self.server.create({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "urgent"}, "spec": spec})

    def lose_host(self, host: str) -> None:
        """Cut the power of the node that has the host "host-G-N"."""
        _, group, index = host.split("-")
        self.nodes.cut_power(self.ready(f"g{group}-hosts-0-{index}").node)

    def writes_per_minute(self) -> int:
        """Count for half a minute how often the run's pods ask the API server to change something."""
        since = time.time()
        time.sleep(30)
        return 2 * sum(one["verb"] not in ("get", "list", "watch") for one in self.server.requests(since))

    def exit_status(self) -> int | None:
        return self.await_end() if self.result() else None

    def result(self) -> str:
        """Return "Complete" or "Failed" once the launcher's Job has ended."""
        end = job_sets.end_of(self.server.call("GET", f"{JOBS}/demo-launcher"))
        return end["type"] if end else ""

    def await_end(self, timeout_s: float = 400) -> int:
        """Return the launcher's exit status. Its Job must agree, its log must be kept, and the hosts must be freed."""
        result = self.until(self.result, "the launcher's Job to end", timeout_s)
        launcher = self.pods("launcher")[-1]
        self.until(lambda: launcher.exit_status is not None, "the launcher's exit status")
        assert (result == "Complete") == (launcher.exit_status == 0)
        self.until(lambda: not self.occupying(), "the hosts to be freed")
        assert self.kubectl("logs", launcher.name, "-c", "launcher")
        assert not launcher.is_being_deleted
        return launcher.exit_status

    def print_state(self) -> None:
        for pod in self._pods.all():
            print(f"== {pod}\n{pod.log[-5000:]}")
        with contextlib.suppress(subprocess.SubprocessError):
            print(self.kubectl("get", "nodes,jobsets,jobs,pods,pdb", "-o", "wide"))
            print(self.kubectl("events", "--types=Warning")[-5000:])


def _skip_without(source: str, *programs: str) -> None:
    if absent := missing(*programs):
        pytest.skip(f"needs {', '.join(absent)}, from {source}")


@contextlib.contextmanager
def running_control_plane(folder: Path) -> Iterator[ControlPlane]:
    """Start a control plane that knows JobSets, and has neither controllers nor nodes."""
    _skip_without("conda-forge's kubernetes-server and kubernetes-client", "kube-apiserver", "kubectl")
    _skip_without("Debian", "etcd", "ip", "curl")
    if os.geteuid() != 0:
        pytest.skip("the cluster's namespaces need root")
    with contextlib.ExitStack() as cleanup:
        with _logs_on_failure(folder):
            control_plane = ControlPlane(folder, cleanup)
            job_sets.define(control_plane)
        yield control_plane


@contextlib.contextmanager
def _logs_on_failure(folder: Path) -> Iterator[None]:
    try:
        yield
    except BaseException:  # This includes pytest's timeout.
        for log in sorted(folder.glob("*.log")):
            print(tail(log))
        raise


@pytest.fixture
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ControlPlane]:
    with running_control_plane(tmp_path_factory.mktemp("kubernetes")) as control_plane:
        yield control_plane


@pytest.fixture
def cluster(server: ControlPlane, tmp_path: Path) -> Iterator[Cluster]:
    _skip_without("scripts/unpack-containerd", "containerd", "runc")
    _skip_without("conda-forge", "kubelet", "coredns")
    _skip_without("Debian", "iptables", "gcc")
    if not cgroups.are_available():
        pytest.skip("the nodes need writable cgroups of version 1")
    with contextlib.ExitStack() as cleanup:
        with _logs_on_failure(server.folder):
            made = Cluster(server, tmp_path, cleanup)
        yield made
        made.print_state()
