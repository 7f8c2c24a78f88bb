"""Key-value stores with compare-and-swap that several Lighthouses share: etcd, and Kubernetes Leases."""

from __future__ import annotations

import base64
import hashlib
import os
import re
import ssl
from typing import Any, Protocol

from lighthouse.common.addresses import join_address, parse_address
from lighthouse.common.kubernetes import KubernetesApi
from lighthouse.common.web_api import ApiError, call_json

SCHEMES = ("etcd://", "etcds://", "kubernetes://")
_ETCD_CALL_S = 0.5
"""Short, because an etcd member without a leader blocks calls even when other members already have one."""
_ANNOTATION = "torchft-plus/value"


class Registers(Protocol):
    """A linearizable, thread-safe store. Its methods raise ApiError; a write that raised may still have been applied."""

    def get(self, key: str) -> tuple[str, str]:
        """Return the value and its version. Both are empty if the key does not exist."""
        ...

    def put(self, key: str, value: str, version: str) -> bool:
        """Write the value if the key's version is still ``version``. Return whether it was written."""
        ...


def open_registers(store: str) -> Registers:
    """Open "etcd://HOST:PORT,HOST:PORT/NAME" (or etcds) or "kubernetes://NAME". Raises ValueError and ApiError."""
    scheme, _, rest = store.partition("://")
    members, _, name = ("", "", rest) if scheme == "kubernetes" else rest.partition("/")
    if not re.fullmatch(r"[a-z0-9][a-z0-9-]{0,99}", name):
        raise ValueError(
            f"the store {store!r} does not end in a name of lowercase letters, digits and dashes:"
            " write etcd://HOST:PORT,HOST:PORT/NAME or kubernetes://NAME"
        )
    return Leases(name) if scheme == "kubernetes" else Etcd(members.split(","), name, tls=scheme == "etcds")


class Etcd:
    """Stores keys under ``/torchft-plus/NAME/``, through the JSON gateway of etcd 3.4 or newer.

    Args:
        members: The "host:port" of each etcd member. After a failed call, the next member is used.
        name: The name that this Lighthouse shares with its standbys.
        tls: Whether to use TLS, with the files in etcdctl's variables ``ETCDCTL_CACERT``, ``ETCDCTL_CERT`` and ``ETCDCTL_KEY``.
    """

    def __init__(self, members: list[str], name: str, tls: bool) -> None:
        self._urls = [f"http{'s' * tls}://{join_address(*parse_address(one))}/v3/kv/" for one in members]
        self._prefix, self._member = f"/torchft-plus/{name}/", 0
        self._context: ssl.SSLContext | None = None
        if tls:
            try:
                self._context = ssl.create_default_context(cafile=os.environ.get("ETCDCTL_CACERT"))
                if certificate := os.environ.get("ETCDCTL_CERT"):
                    self._context.load_cert_chain(certificate, os.environ.get("ETCDCTL_KEY"))
            except OSError as error:
                raise ValueError(
                    f"the TLS files in ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY cannot be loaded: {error}"
                ) from error

    def get(self, key: str) -> tuple[str, str]:
        for found in self._call("range", {"key": _encode(self._prefix + key)}).get("kvs", ()):
            return base64.b64decode(found.get("value", "")).decode(), found["mod_revision"]
        return "", ""

    def put(self, key: str, value: str, version: str) -> bool:
        name = _encode(self._prefix + key)
        transaction = {
            "compare": [{"key": name, "target": "MOD", "result": "EQUAL", "mod_revision": version or "0"}],
            "success": [{"request_put": {"key": name, "value": _encode(value)}}],
        }
        return bool(self._call("txn", transaction).get("succeeded"))

    def _call(self, what: str, body: object) -> Any:
        member = self._member
        try:
            return call_json(
                "POST", self._urls[member] + what, body, timeout_s=_ETCD_CALL_S, context=self._context
            )[1]
        except ApiError:
            self._member = (member + 1) % len(self._urls)
            raise


class Leases:
    """Stores each key as a Lease in the pod's namespace. The value is an annotation; the version is the resourceVersion."""

    def __init__(self, name: str) -> None:
        self._api, self._name = KubernetesApi(timeout_s=2.0), name
        self._path = f"/apis/coordination.k8s.io/v1/namespaces/{self._api.namespace}/leases"

    def get(self, key: str) -> tuple[str, str]:
        status, lease = self._api.call("GET", f"{self._path}/{self._name_of(key)}", allowed=(404,))
        if status == 404:
            return "", ""
        return lease["metadata"].get("annotations", {}).get(_ANNOTATION, ""), lease["metadata"][
            "resourceVersion"
        ]

    def put(self, key: str, value: str, version: str) -> bool:
        name = self._name_of(key)
        metadata = {
            "name": name,
            "annotations": {_ANNOTATION: value},
            "labels": {"torchft-plus/store": self._name},
        }
        lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata}
        if not version:
            return self._api.call("POST", self._path, lease, allowed=(409,))[0] != 409
        metadata["resourceVersion"] = version
        return self._api.call("PUT", f"{self._path}/{name}", lease, allowed=(409,))[0] != 409

    def _name_of(self, key: str) -> str:
        return f"{self._name}-{hashlib.sha256(key.encode()).hexdigest()[:16]}"


def _encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
