"""Real etcd, kube-apiserver and kube-controller-manager, each for one test."""

from __future__ import annotations

import json
import ssl
import subprocess
import time
from pathlib import Path
from typing import Any

import trustme

from lighthouse.common.web_api import ApiError, call_json
from torchft_plus.launch.host.ports import PortPicker

PORTS = PortPicker()


def _start(folder: Path, name: str, *command: str) -> subprocess.Popen[bytes]:
    with (folder / f"{name}.log").open("ab") as log:
        return subprocess.Popen(command, stdout=log, stderr=log)


def eventually(call: Any, timeout_s: float = 90) -> Any:
    """Return the first true result of ``call``, retrying while the server does not answer."""
    end_s = time.monotonic() + timeout_s
    while True:
        try:
            if result := call():
                return result
        except ApiError:
            if time.monotonic() > end_s:
                raise
        assert time.monotonic() <= end_s, "timed out"
        time.sleep(0.05)


class Etcd:
    """A cluster of ``size`` members, with etcd's default timeouts."""

    def __init__(self, folder: Path, size: int, *flags: str) -> None:
        self._flags = flags
        self._folder, self.addresses = folder, [f"127.0.0.1:{PORTS.pick()}" for _ in range(size)]
        self._peers = [f"http://127.0.0.1:{PORTS.pick()}" for _ in range(size)]
        self.members: dict[int, subprocess.Popen[bytes]] = {}
        for index in range(size):
            self.start(index)

    def start(self, index: int) -> None:
        url, peer = f"http://{self.addresses[index]}", self._peers[index]
        cluster = ",".join(f"m{number}={one}" for number, one in enumerate(self._peers))
        self.members[index] = _start(
            self._folder,
            f"etcd{index}",
            *(
                "etcd",
                f"--name=m{index}",
                f"--data-dir={self._folder}/etcd{index}",
                f"--initial-cluster={cluster}",
            ),
            *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
            *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
            *self._flags,
        )

    def leader(self) -> int:
        """Return the leader's index once all members agree on it."""

        def ask() -> list[int]:
            statuses = [
                call_json("POST", f"http://{one}/v3/maintenance/status", {}, timeout_s=1)[1]
                for one in self.addresses
            ]
            agree = len({one.get("leader") for one in statuses}) == 1
            return [
                index
                for index, one in enumerate(statuses)
                if agree and one.get("leader") == one["header"]["member_id"]
            ]

        return eventually(ask)[0]

    def close(self) -> None:
        for member in self.members.values():
            member.kill()
            member.wait()


class ApiServer:
    """It checks and stores objects and enforces roles. Nothing runs pods."""

    def __init__(self, folder: Path, etcd: Etcd) -> None:
        self._folder, self._port, self._authority = folder, PORTS.pick(), trustme.CA()
        certificate = self._authority.issue_cert("127.0.0.1")
        certificate.private_key_pem.write_to_path(folder / "key.pem")
        certificate.cert_chain_pems[0].write_to_path(folder / "cert.pem")
        (folder / "tokens").write_text('admin-token,admin,1,"system:masters"\n')
        self._controllers: list[subprocess.Popen[bytes]] = []
        self._context = ssl.create_default_context()
        self._authority.configure_trust(self._context)
        self._process = _start(
            folder,
            "kube-apiserver",
            *("kube-apiserver", f"--etcd-servers=http://{etcd.addresses[0]}", f"--secure-port={self._port}"),
            *("--bind-address=127.0.0.1", "--advertise-address=192.0.2.2", "--endpoint-reconciler-type=none"),
            *(f"--tls-cert-file={folder}/cert.pem", f"--tls-private-key-file={folder}/key.pem"),
            *(
                f"--service-account-key-file={folder}/key.pem",
                f"--service-account-signing-key-file={folder}/key.pem",
            ),
            *(
                "--service-account-issuer=https://tests",
                f"--token-auth-file={folder}/tokens",
                "--authorization-mode=RBAC",
            ),
            *("--service-cluster-ip-range=10.0.0.0/24", "--disable-admission-plugins=ServiceAccount"),
        )

    def call(
        self, method: str, path: str, body: object = None, allowed: tuple[int, ...] = (), **headers: str
    ) -> Any:
        """Call the API as the administrator."""
        url, headers = (
            f"https://127.0.0.1:{self._port}{path}",
            {"Authorization": "Bearer admin-token", **headers},
        )
        return call_json(
            method, url, body, timeout_s=30, context=self._context, headers=headers, allowed=allowed
        )[1]

    def kubeconfig(self) -> Path:
        self._authority.cert_pem.write_to_path(self._folder / "ca.pem")
        cluster = {
            "server": f"https://127.0.0.1:{self._port}",
            "certificate-authority": f"{self._folder}/ca.pem",
        }
        config = {
            "clusters": [{"name": "tests", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": "admin-token"}}],
            "contexts": [{"name": "tests", "context": {"cluster": "tests", "user": "admin"}}],
            "current-context": "tests",
        }
        (path := self._folder / "kubeconfig").write_text(json.dumps(config))
        return path

    def start_controllers(self) -> None:
        """Start the controllers of Jobs, nodes and garbage. A node counts as dead after 10 s without a heartbeat."""
        # The controller manager exits if the server is not ready within 10 s.
        ready = ["kubectl", f"--kubeconfig={self.kubeconfig()}", f"--cache-dir={self._folder}/cache"]
        ready += ["get", "--raw=/readyz"]
        eventually(lambda: subprocess.run(ready, capture_output=True, timeout=60).returncode == 0, 240)
        flags = (
            "--leader-elect=false",
            "--secure-port=0",
            "--node-monitor-grace-period=10s",
            "--node-monitor-period=1s",
        )
        names = "job,nodelifecycle,taint-eviction-controller,garbagecollector,podgc"
        command = (
            "kube-controller-manager",
            f"--kubeconfig={self.kubeconfig()}",
            f"--controllers={names}",
            *flags,
        )
        self._controllers.append(_start(self._folder, "kube-controller-manager", *command))

    def patch(self, path: str, body: object) -> Any:
        return self.call("PATCH", path, body, (404,), **{"Content-Type": "application/merge-patch+json"})

    def create(self, made: dict[str, Any]) -> Any:
        """Create an object. Unknown fields are refused."""
        version, kind = made["apiVersion"], made["kind"].lower()
        place = "" if kind in ("customresourcedefinition", "node") else "/namespaces/default"
        path = f"/{'apis' if '/' in version else 'api'}/{version}{place}/{kind.replace('policy', 'policie')}s"
        return self.call("POST", f"{path}?fieldValidation=Strict", json.loads(json.dumps(made)))

    def pod_variables(self, account: str) -> dict[str, str]:
        """Return the environment of a pod with this service account."""
        path, folder = f"/api/v1/namespaces/default/serviceaccounts/{account}/token", self._folder / account
        folder.mkdir(exist_ok=True)
        (folder / "token").write_text(self.call("POST", path, {"spec": {}})["status"]["token"])
        (folder / "namespace").write_text("default")
        self._authority.cert_pem.write_to_path(folder / "ca.crt")
        place = {"KUBERNETES_SERVICE_HOST": "127.0.0.1", "KUBERNETES_SERVICE_PORT": str(self._port)}
        return place | {"TORCHFT_PLUS_SERVICE_ACCOUNT": str(folder)}

    def close(self) -> None:
        for process in (*self._controllers, self._process):
            process.kill()
            process.wait()
