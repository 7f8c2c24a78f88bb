"""The nodes. Each has its own kubelet, containerd, kube-proxy and bridge for pods, which ``boot_node.sh`` starts."""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import subprocess
from pathlib import Path

from kube import cgroups, images
from kube.control_plane import ControlPlane
from kube.network import GATEWAY, Namespace, node_address, pod_range
from kube.programs import ISOLATE, PATH, TOOLS

NAMES = ("node0", "node1", "node2", "node3")
DEVICE = "rdma/rdma_shared_device_a"
"""A resource that all nodes but the first offer. It stands for their GPUs, and no device plugin is behind it."""
_MILLICORES = 1900
"""What a node offers on any machine. With the default requests, a host fits beside neither another host nor the launcher."""
_JOIN_CGROUPS = 'while [ "$1" != -- ]; do echo $$ >"$1/cgroup.procs"; shift; done; shift; exec "$@"'
_CONTAINERD = """\
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{bin_dir = "{tools}/usr/lib/cni", conf_dir = "{folder}/cni"}}
[plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
runtime_type = "io.containerd.runc.v2"
base_runtime_spec = "{folder.parent}/images/runtime.json"
"""
_KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    # Only the cluster's own network can reach a kubelet.
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "cgroupDriver": "cgroupfs",
    "clusterDNS": [GATEWAY],
    "clusterDomain": "cluster.local",
    "resolvConf": "",
    "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
    "volumePluginDir": "/var/lib/kubelet/flex",
    "oomScoreAdj": 0,
    "failSwapOn": False,
    "systemReserved": {"cpu": f"{max(0, 1000 * os.sysconf('SC_NPROCESSORS_ONLN') - _MILLICORES)}m"},
    # A machine whose disk is nearly full must lose neither images nor pods.
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "100Mi"},
}
_COREFILE = """\
.:53 {{
    bind {address}
    errors
    ready 127.0.0.1:8181
    kubernetes cluster.local in-addr.arpa {{
        kubeconfig {folder}/kubeconfig tests
    }}
}}
"""
"""It forwards no query."""


class Nodes:
    """Starts the nodes and their name server. ``cleanup`` ends them."""

    def __init__(self, server: ControlPlane, cleanup: contextlib.ExitStack) -> None:
        self._server = server
        self._networks: dict[str, Namespace] = {}
        """The nodes that have power."""
        images.make(server.folder / "images")
        cleanup.callback(self._remove_containers)
        groups = cgroups.Cgroups(cleanup)
        (server.folder / "Corefile").write_text(_COREFILE.format(address=GATEWAY, folder=server.folder))
        server.start("coredns", "-conf", "Corefile")
        for index, name in enumerate(NAMES):
            network = cleanup.enter_context(contextlib.closing(Namespace()))
            server.network.connect(network, index, len(NAMES))
            self._configure(server.folder / name, index)
            self._boot(name, network, groups.add(name))
            cleanup.callback(self.cut_power, name)

    def _configure(self, folder: Path, index: int) -> None:
        for name in ("lib", "log", "cni"):
            (folder / name).mkdir(parents=True)
        bridge = {
            "type": "bridge",
            "isDefaultGateway": True,
            "hairpinMode": True,
            "ipam": {"type": "host-local", "subnet": pod_range(index)},
        }
        files = {
            "address": node_address(index),
            "cni/pods.conflist": json.dumps({"cniVersion": "0.4.0", "name": "pods", "plugins": [bridge]}),
            "containerd.toml": _CONTAINERD.format(pause=images.PAUSE_IMAGE, tools=TOOLS, folder=folder),
            "kubelet.json": json.dumps(_KUBELET),
        }
        for name, text in files.items():
            (folder / name).write_text(text)

    def _boot(self, name: str, network: Namespace, groups: list[Path]) -> None:
        folder = self._server.folder
        join = ["sh", "-ec", _JOIN_CGROUPS, "sh", *groups, "--", "unshare", "--cgroup"]
        boot = ["bash", Path(__file__).with_name("boot_node.sh"), name, folder / name, folder, *groups]
        self._server.daemons.start(name, network, *map(str, [*join, *ISOLATE, *boot]))
        self._networks[name] = network

    def await_ready(self) -> None:
        until = self._server.daemons.until
        for name in NAMES:
            until(lambda name=name: self._takes_pods(name), f"{name} to be ready")
            until(lambda name=name: self._has_services(name), f"the kube-proxy of {name}")
        until(lambda: self._server.answers("http://127.0.0.1:8181/ready"), "the name server")
        self.offer_devices(1)

    def _takes_pods(self, name: str) -> bool:
        node = self._server.call("GET", f"/api/v1/nodes/{name}")
        conditions = {one["type"]: one["status"] for one in node["status"]["conditions"]}
        return conditions["Ready"] == "True" and not node["spec"].get("taints")

    def _has_services(self, name: str) -> bool:
        with self._networks[name].inside():
            return b"DNAT" in subprocess.check_output(["iptables-save"], env={"PATH": PATH}, timeout=60)

    def offer_devices(self, count: int) -> None:
        """Give each node but the first this many of ``DEVICE``."""
        resources = {DEVICE: str(count)}
        for name in NAMES[1:]:
            status = {"capacity": resources, "allocatable": resources}
            self._server.patch(f"/api/v1/nodes/{name}/status", {"status": status})

    def has_power(self, name: str) -> bool:
        return name in self._networks

    def cut_power(self, name: str) -> None:
        """End the node's processes, if it still has power. Its peers receive nothing, not even a TCP reset."""
        if network := self._networks.pop(name, None):
            network.ip("link set eth0 down")
            self._server.daemons.kill(name)

    def _remove_containers(self) -> None:
        """pytest keeps the folders of its last runs, of which only the logs are of use."""
        for name in NAMES:
            shutil.rmtree(self._server.folder / name / "lib", ignore_errors=True)
