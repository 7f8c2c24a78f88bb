"""Kubernetes's own programs, and the administrator's access to them."""

from __future__ import annotations

import contextlib
import http.client
import json
import ssl
import subprocess
import threading
from pathlib import Path
from typing import Any

import trustme
from daemons import Etcd, eventually, start_daemon

from kube.network import GATEWAY, SERVICES, Network
from lighthouse.common.web_api import call_json

CORE = "/api/v1/namespaces/default"
PODS = f"{CORE}/pods"
JOBS = "/apis/batch/v1/namespaces/default/jobs"
_PORT = 6443
_ADMINISTRATOR = {"Authorization": "Bearer admin-token"}
_CONTROLLERS = (
    "job,deployment,replicaset,disruption,endpointslice,nodelifecycle,taint-eviction-controller,garbagecollector,podgc,"
    "root-ca-cert-publisher,persistentvolume-binder,pvc-protection"
)


class ControlPlane:
    """Until ``start_controllers``, it only checks and stores objects, and enforces roles. ``cleanup`` ends it."""

    def __init__(self, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self.folder = folder
        self.network = cleanup.enter_context(contextlib.closing(Network()))
        self._cleanup = cleanup
        self._kubeconfig = f"--kubeconfig={folder}/kubeconfig"
        self._write_credentials()
        self._context = ssl.create_default_context(cafile=folder / "ca.pem")
        with self.network.inside():
            etcd = cleanup.enter_context(contextlib.closing(Etcd(folder, 1, "--unsafe-no-fsync")))
        self._start(
            "kube-apiserver",
            f"--etcd-servers=http://{etcd.addresses[0]}",
            f"--advertise-address={GATEWAY}",
            f"--secure-port={_PORT}",
            f"--tls-cert-file={folder}/cert.pem",
            f"--tls-private-key-file={folder}/key.pem",
            f"--service-account-key-file={folder}/key.pem",
            f"--service-account-signing-key-file={folder}/key.pem",
            "--service-account-issuer=https://tests",
            f"--token-auth-file={folder}/tokens",
            "--authorization-mode=RBAC",
            "--watch-cache=false",  # The cache needs a newer etcd than Debian's.
            f"--service-cluster-ip-range={SERVICES}",
        )
        eventually(lambda: self.call("GET", f"{CORE}/services/kubernetes"), 300)  # It is created last.
        self.create({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}})

    def _write_credentials(self) -> None:
        authority = trustme.CA()
        authority.cert_pem.write_to_path(self.folder / "ca.pem")
        certificate = authority.issue_cert(GATEWAY, SERVICES.replace("0/24", "1"))
        certificate.private_key_pem.write_to_path(self.folder / "key.pem")
        certificate.cert_chain_pems[0].write_to_path(self.folder / "cert.pem")
        (self.folder / "tokens").write_text('admin-token,admin,1,"system:masters"\n')
        cluster = {"server": f"https://{GATEWAY}:{_PORT}", "certificate-authority": f"{self.folder}/ca.pem"}
        config = {
            "clusters": [{"name": "tests", "cluster": cluster}],
            "users": [{"name": "admin", "user": {"token": "admin-token"}}],
            "contexts": [{"name": "tests", "context": {"cluster": "tests", "user": "admin"}}],
            "current-context": "tests",
        }
        (self.folder / "kubeconfig").write_text(json.dumps(config))

    def _start(self, program: str, *flags: str, before: tuple[str, ...] = ()) -> None:
        with self.network.inside():
            process = start_daemon(
                self.folder, program, "setpriv", "--pdeathsig=KILL", *before, program, *flags
            )
        self._cleanup.callback(process.wait)
        self._cleanup.callback(process.kill)

    def start_controllers(self) -> None:
        """Start the controller manager, the scheduler and kube-proxy, with their default time limits."""
        common = (self._kubeconfig, "--leader-elect=false", "--secure-port=0")
        self._start(
            "kube-controller-manager",
            *common,
            f"--controllers={_CONTROLLERS}",
            f"--root-ca-file={self.folder}/ca.pem",
        )
        self._start("kube-scheduler", *common)
        # With these flags kube-proxy changes only its namespace's iptables. The read-only mounts make sure of that.
        guard = 'mount -o bind,ro /sys /sys && mount -o bind,ro /proc/sys /proc/sys && exec "$@"'
        self._start(
            "kube-proxy",
            self._kubeconfig,
            "--hostname-override=node0",
            "--masquerade-all",
            "--iptables-localhost-nodeports=false",
            "--conntrack-max-per-core=0",
            "--conntrack-tcp-timeout-established=0",
            "--conntrack-tcp-timeout-close-wait=0",
            "--oom-score-adj=0",
            before=("unshare", "--mount", "sh", "-c", guard, "sh"),
        )

    def call(
        self, method: str, path: str, body: object = None, allowed: tuple[int, ...] = (), **headers: str
    ) -> Any:
        url = f"https://{GATEWAY}:{_PORT}{path}"
        headers |= _ADMINISTRATOR
        with self.network.inside():
            return call_json(
                method, url, body, timeout_s=60, context=self._context, headers=headers, allowed=allowed
            )[1]

    def patch(self, path: str, body: object, kind: str = "merge") -> Any:
        return self.call("PATCH", path, body, (404,), **{"Content-Type": f"application/{kind}-patch+json"})

    def create(self, made: dict[str, Any]) -> Any:
        """Create an object. Unknown fields are refused."""
        version = made["apiVersion"]
        kind = made["kind"].lower()
        place = (
            "" if kind in ("customresourcedefinition", "node", "persistentvolume") else "/namespaces/default"
        )
        path = f"/{'apis' if '/' in version else 'api'}/{version}{place}/{kind}s"
        return self.call("POST", f"{path}?fieldValidation=Strict", made)

    def watch(self, path: str) -> dict[str, Any]:
        """Return the objects by their UID, in a mapping that a thread keeps up to date until the server ends."""
        objects: dict[str, Any] = {}
        connection = http.client.HTTPSConnection(GATEWAY, _PORT, context=self._context)
        with self.network.inside():
            connection.request("GET", f"{path}?watch=1&timeoutSeconds=86400", headers=_ADMINISTRATOR)
        response = connection.getresponse()
        assert response.status == 200, response.read()

        def follow() -> None:
            with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
                for change in map(json.loads, response):
                    assert change["type"] != "ERROR", change
                    uid = change["object"]["metadata"]["uid"]
                    objects[uid] = change["object"]
                    if change["type"] == "DELETED":
                        del objects[uid]

        threading.Thread(target=follow, daemon=True).start()
        return objects

    def client(self, program: str, *words: str, text: str = "") -> str:
        """Run kubectl or helm with the input ``text``, and return its output."""
        command = ["env", f"HOME={self.folder}", program, self._kubeconfig, *words]
        with self.network.inside():
            return subprocess.check_output(command, input=text, text=True, timeout=300)

    def pod_variables(self, account: str) -> dict[str, str]:
        """Return the variables with which a process in ``network`` uses this service account."""
        folder = self.folder / account
        folder.mkdir(exist_ok=True)
        request = self.call("POST", f"{CORE}/serviceaccounts/{account}/token", {"spec": {}})
        (folder / "token").write_text(request["status"]["token"])
        (folder / "namespace").write_text("default")
        (folder / "ca.crt").write_text((self.folder / "ca.pem").read_text())
        place = {"KUBERNETES_SERVICE_HOST": GATEWAY, "KUBERNETES_SERVICE_PORT": str(_PORT)}
        return place | {"TORCHFT_PLUS_SERVICE_ACCOUNT": str(folder)}
