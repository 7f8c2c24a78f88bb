"""Kubernetes's own programs, and the administrator's access to them."""

from __future__ import annotations

import contextlib
import http.client
import json
import ssl
import subprocess
import threading
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import datetime
from pathlib import Path
from typing import Any

import trustme

from kube.network import GATEWAY, SERVICES, Network
from kube.programs import ISOLATE, PATH, Daemons
from lighthouse.common.web_api import ApiError, call_json

CORE = "/api/v1/namespaces/default"
PODS = f"{CORE}/pods"
JOBS = "/apis/batch/v1/namespaces/default/jobs"
_PORT = 6443
_ADMINISTRATOR = {"Authorization": "Bearer admin-token"}
_CONTROLLERS = (
    "job,deployment,replicaset,statefulset,disruption,endpointslice,nodelifecycle,taint-eviction-controller,"
    "garbagecollector,podgc,root-ca-cert-publisher,persistentvolume-binder,pvc-protection"
)
_WITHOUT_NAMESPACE = (
    *("customresourcedefinition", "mutatingwebhookconfiguration", "validatingwebhookconfiguration"),
    *("node", "persistentvolume"),
)
_AUDIT_POLICY = {
    "apiVersion": "audit.k8s.io/v1",
    "kind": "Policy",
    "omitStages": ["RequestReceived"],
    "rules": [{"level": "Metadata", "userGroups": ["system:serviceaccounts"]}],
}
"""Only a run's pods use service accounts. The cluster's own programs act as the administrator."""


def schemaless(group: str, version: str, kind: str, plural: str) -> dict[str, Any]:
    """Return a CustomResourceDefinition that accepts any fields."""
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    served = {"name": version, "served": True, "storage": True, "subresources": {"status": {}}}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.{group}"},
        "spec": {
            "group": group,
            "scope": "Namespaced",
            "names": {"plural": plural, "kind": kind},
            "versions": [served | {"schema": schema}],
        },
    }


class ControlPlane:
    """Until ``start_controllers``, it only checks and stores objects, and enforces roles. ``cleanup`` ends it."""

    def __init__(self, folder: Path, cleanup: contextlib.ExitStack) -> None:
        self.folder = folder
        self.network = cleanup.enter_context(contextlib.closing(Network()))
        self.daemons = cleanup.enter_context(contextlib.closing(Daemons(folder)))
        self._cleanup = cleanup
        self._kubeconfig = f"--kubeconfig={folder}/kubeconfig"
        self._threads: list[Future[None]] = []
        self._write_credentials()
        self._context = ssl.create_default_context(cafile=folder / "ca.pem")
        (folder / "audit-policy.json").write_text(json.dumps(_AUDIT_POLICY))
        self.start("etcd", "--data-dir=etcd", "--unsafe-no-fsync")
        self.start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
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
            "--kubelet-preferred-address-types=InternalIP",
            "--audit-policy-file=audit-policy.json",
            "--audit-log-path=requests.jsonl",
        )
        # The server answers before it is ready, and a controller manager that finds it unready soon gives up.
        self.daemons.until(lambda: self.answers(f"https://{GATEWAY}:{_PORT}/readyz"), "the API server")
        self.daemons.until(lambda: self.call("GET", f"{CORE}/services/kubernetes"), "the default namespace")
        self.create({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}})

    def _write_credentials(self) -> None:
        authority = trustme.CA()
        authority.cert_pem.write_to_path(self.folder / "ca.pem")
        certificate = authority.issue_cert("127.0.0.1", GATEWAY, SERVICES.replace("0/24", "1"))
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

    def start(self, program: str, *flags: str) -> None:
        """Start a program beside the API server."""
        self.daemons.start(program, self.network, *ISOLATE, program, *flags)

    def start_controllers(self) -> None:
        """Start the controller manager and the scheduler, with their default time limits."""
        common = (self._kubeconfig, "--leader-elect=false", "--secure-port=0")
        self.start(
            "kube-controller-manager",
            *common,
            f"--controllers={_CONTROLLERS}",
            f"--root-ca-file={self.folder}/ca.pem",
            f"--flex-volume-plugin-dir={self.folder}/flex",
        )
        self.start("kube-scheduler", *common)

    def repeat(self, turn: Callable[[], None]) -> None:
        """Call ``turn`` five times a second on a thread, until the cleanup."""
        closing = threading.Event()

        def loop() -> None:
            while not closing.wait(0.2):
                try:
                    turn()
                except ApiError as error:
                    is_overloaded = error.status in (0, 429) or error.status >= 500
                    if not is_overloaded:
                        raise
                    print(error)

        self._threads.append(self._cleanup.enter_context(ThreadPoolExecutor(1)).submit(loop))
        self._cleanup.callback(closing.set)

    def until(self, condition: Callable[[], Any], what: str, timeout_s: float = 400) -> Any:
        """Return the first true result of ``condition``. Fail at once if a part of the cluster has failed."""

        def checked() -> Any:
            for thread in self._threads:
                assert not thread.done(), f"a thread of the cluster has failed: {thread.exception()!r}"
            return condition()

        return self.daemons.until(checked, what, timeout_s)

    def answers(self, url: str) -> bool:
        """Return whether a program's health check passes."""
        command = ["curl", "--silent", "--fail", "--max-time", "30", "--cacert", f"{self.folder}/ca.pem", url]
        with self.network.inside():
            return subprocess.run(command, capture_output=True, timeout=120).returncode == 0

    def call(
        self, method: str, path: str, body: object = None, allowed: tuple[int, ...] = (), **headers: str
    ) -> Any:
        url = f"https://{GATEWAY}:{_PORT}{path}"
        headers |= _ADMINISTRATOR
        with self.network.inside():
            return call_json(
                method, url, body, timeout_s=60, context=self._context, headers=headers, allowed=allowed
            )[1]

    def patch(self, path: str, body: object, kind: str = "merge", allowed: tuple[int, ...] = (404,)) -> Any:
        return self.call("PATCH", path, body, allowed, **{"Content-Type": f"application/{kind}-patch+json"})

    def create(self, made: dict[str, Any]) -> Any:
        """Create an object. Unknown fields are refused."""
        version = made["apiVersion"]
        kind = made["kind"].lower()
        place = "" if kind in _WITHOUT_NAMESPACE else "/namespaces/default"
        path = f"/{'apis' if '/' in version else 'api'}/{version}{place}/{kind}s"
        return self.call("POST", f"{path}?fieldValidation=Strict", made)

    def define(self, definition: dict[str, Any]) -> None:
        """Create a CustomResourceDefinition, and wait until its objects are served."""
        self.create(definition)
        spec = definition["spec"]
        path = f"/apis/{spec['group']}/{spec['versions'][0]['name']}/{spec['names']['plural']}"
        self.daemons.until(lambda: self.call("GET", path), path)

    def watch(self, path: str, keep_deleted: bool = False) -> dict[str, Any]:
        """Return the objects by their UID, in a mapping that a thread keeps up to date until the server ends.

        With ``keep_deleted``, a deleted object stays in its last state, with the additional key "isDeleted".
        """
        objects: dict[str, Any] = {}
        connection = http.client.HTTPSConnection(GATEWAY, _PORT, context=self._context)
        with self.network.inside():
            connection.request("GET", f"{path}?watch=1&timeoutSeconds=86400", headers=_ADMINISTRATOR)
        response = connection.getresponse()
        assert response.status == 200, response.read()
        ended: Future[None] = Future()

        def follow() -> None:
            reason: object = "the server has closed it"
            with (
                contextlib.closing(connection),
                contextlib.suppress(OSError, ValueError, http.client.HTTPException),
            ):
                for change in map(json.loads, response):
                    made = change["object"]
                    if change["type"] == "ERROR":
                        reason = made
                    elif change["type"] != "DELETED":
                        objects[made["metadata"]["uid"]] = made
                    elif keep_deleted:
                        objects[made["metadata"]["uid"]] = made | {"isDeleted": True}
                    else:
                        del objects[made["metadata"]["uid"]]
            ended.set_exception(ConnectionError(f"the watch of {path} has ended: {reason}"))

        self._threads.append(ended)
        threading.Thread(target=follow, daemon=True).start()
        return objects

    def client(self, program: str, *words: str, text: str = "") -> str:
        """Run kubectl or helm with the input ``text``, and return its output."""
        command = ["env", f"HOME={self.folder}", f"PATH={PATH}", program, self._kubeconfig, *words]
        with self.network.inside():
            return subprocess.check_output(command, input=text, text=True, timeout=400)

    def requests(self, after: float = 0.0) -> list[dict[str, Any]]:
        """Return the audit events of the requests that pods have made."""
        lines = (self.folder / "requests.jsonl").read_text().split("\n")[:-1]
        return [
            event
            for event in map(json.loads, lines)
            if datetime.fromisoformat(event["requestReceivedTimestamp"]).timestamp() > after
        ]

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
