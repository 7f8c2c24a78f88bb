"""Key-value stores with compare-and-swap that several Lighthouses share: etcd, and Kubernetes Leases."""

from __future__ import annotations

import base64
import hashlib
import os
import re
import ssl
import time
from typing import Any, Protocol

from lighthouse.common.addresses import join_address, parse_address
from lighthouse.common.kubernetes import KubernetesApi
from lighthouse.common.web_api import ApiError, call_json, site_context

_LEASE_CALL_S = 2.0
"""The wait for a call for a Kubernetes Lease."""
_ETCD_TERM_S = 2.0
"""The wait for the active Lighthouse's renewal in etcd. Then a standby Lighthouse takes over."""
SCHEMES = ("etcd://", "etcds://", "kubernetes://")
_ETCD_CALL_S = 0.5
"""Short, because an etcd member without a leader blocks calls even when other members already have one."""
_ETCD_LOGIN_S = 5.0
"""The wait for a login at etcd."""
_ETCD_LEASE_S = round(_ETCD_TERM_S)
"""The shortest lease that etcd grants with its default election timeout."""
EXPIRES = " leased"
"""The suffix of a claim that may stay unchanged while its holder lives. etcd removes it when it is no longer renewed."""
_ETCD_HINTS = {
    "user name is empty": "set ETCDCTL_USER to user:password",
    "authentication failed": "correct the user or password in ETCDCTL_USER",
    "permission denied": "give the user's role read and write access to the prefix /torchft-plus/",
    "CommonName": "set ETCDCTL_CERT to a certificate without a common name, and ETCDCTL_USER to user:password",
}
_ANNOTATION = "torchft-plus/value"


class AccessDenied(ApiError):
    """The store rejected this Lighthouse's credentials."""


class KeyValueStore(Protocol):
    """A linearizable, thread-safe store. Its methods raise ApiError; a write that raised may still have been applied."""

    def get(self, key: str) -> tuple[str, str]:
        """Return the value and its version. Both are empty if the key does not exist."""
        ...

    def put(self, key: str, value: str, version: str) -> bool:
        """Write the value if the key's version is still ``version``. Return whether it was written."""
        ...


def open_kv_store(store: str) -> KeyValueStore:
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

    If ``ETCDCTL_USER`` is set, to "user:password" or with ``ETCDCTL_PASSWORD``, it authenticates as that user.

    Args:
        members: The "host:port" of each etcd member. After a failed call, the next member is used.
        name: The name that this Lighthouse shares with its standbys.
        tls: Whether to use TLS, with the files in etcdctl's variables ``ETCDCTL_CACERT``, ``ETCDCTL_CERT`` and ``ETCDCTL_KEY``.
    """

    def __init__(self, members: list[str], name: str, tls: bool) -> None:
        scheme = "https" if tls else "http"
        self._urls = [f"{scheme}://{join_address(*parse_address(member))}/v3/" for member in members]
        self._prefix = f"/torchft-plus/{name}/"
        self._member = 0
        self._lease = ""
        self._token = ""
        self._limit_s = _ETCD_CALL_S
        self._credentials = _etcd_credentials()
        self._context: ssl.SSLContext | None = None
        if tls:
            try:
                self._context = site_context(os.environ.get("ETCDCTL_CACERT"))
                if certificate := os.environ.get("ETCDCTL_CERT"):
                    self._context.load_cert_chain(certificate, os.environ.get("ETCDCTL_KEY"))
            except OSError as error:
                raise ValueError(
                    f"the TLS files in ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY cannot be loaded: {error}"
                ) from error

    def get(self, key: str) -> tuple[str, str]:
        for found in self._call("kv/range", {"key": _encode(self._prefix + key)}).get("kvs", ()):
            return base64.b64decode(found.get("value", "")).decode(), found["mod_revision"]
        return "", ""

    def put(self, key: str, value: str, version: str, lease: str = "0") -> bool:
        name = _encode(self._prefix + key)
        transaction = {
            "compare": [{"key": name, "target": "MOD", "result": "EQUAL", "mod_revision": version or "0"}],
            "success": [{"request_put": {"key": name, "value": _encode(value), "lease": lease}}],
        }
        return bool(self._call("kv/txn", transaction).get("succeeded"))

    def claim(self, key: str, name: str, current: tuple[str, str]) -> bool:
        """Claim ``key`` for ``name``, or renew the claim, if ``current`` is still its value and version.

        The key is attached to a lease. Writing it at each renewal would fill etcd, which keeps every revision by default.
        """
        value, version = current
        if value == name + EXPIRES:
            renewal = self._call("lease/keepalive", {"ID": self._lease})
            if "result" not in renewal:  # This is a stream, which reports errors in its body.
                raise ApiError(f"etcd did not renew the lease: {renewal.get('error')}")
            if int(renewal["result"].get("TTL", 0)) > 0:
                return True
        self._lease = self._call("lease/grant", {"TTL": _ETCD_LEASE_S})["ID"]
        return self.put(key, name + EXPIRES, version, self._lease)

    def _call(self, path: str, body: object) -> Any:
        member = self._member
        url = self._urls[member]
        began_s = time.monotonic()
        try:
            headers = self._login(url)
            _, reply = call_json(
                "POST", url + path, body, timeout_s=self._limit_s, context=self._context, headers=headers
            )
        except ApiError as error:
            self._member = (member + 1) % len(self._urls)
            if time.monotonic() - began_s >= self._limit_s:  # It doubles once all members have been too slow.
                self._limit_s = min(self._limit_s * 2 ** (1 / len(self._urls)), _ETCD_LOGIN_S)
            if error.status:  # The token may have expired, or authentication may have just been enabled.
                self._token = ""
            if hint := next((hint for text, hint in _ETCD_HINTS.items() if text in str(error)), ""):
                raise AccessDenied(f"{error}; {hint}") from error
            raise
        self._limit_s = min(self._limit_s, max(_ETCD_CALL_S, 2 * (time.monotonic() - began_s)))
        return reply

    def _login(self, url: str) -> dict[str, str]:
        """Return the headers for a call, and get a token first if one is needed."""
        if self._credentials and not self._token:
            try:
                _, reply = call_json(
                    "POST",
                    url + "auth/authenticate",
                    self._credentials,
                    timeout_s=_ETCD_LOGIN_S,
                    context=self._context,
                )
                self._token = reply["token"]
            except ApiError as error:
                if "authentication is not enabled" not in str(error):
                    raise
        return {"Authorization": self._token} if self._token else {}


class Leases:
    """Stores each key as a Lease in the pod's namespace. The value is an annotation; the version is the resourceVersion."""

    def __init__(self, name: str) -> None:
        self._api = KubernetesApi(timeout_s=_LEASE_CALL_S)
        self._name = name
        self._path = f"/apis/coordination.k8s.io/v1/namespaces/{self._api.namespace}/leases"

    def get(self, key: str) -> tuple[str, str]:
        status, lease = self._api.call("GET", f"{self._path}/{self._name_of(key)}", allowed=(404,))
        if status == 404:
            return "", ""
        metadata = lease["metadata"]
        return metadata.get("annotations", {}).get(_ANNOTATION, ""), metadata["resourceVersion"]

    def put(self, key: str, value: str, version: str) -> bool:
        name = self._name_of(key)
        metadata = {
            "name": name,
            "annotations": {_ANNOTATION: value},
            "labels": {"torchft-plus/store": self._name},
        }
        lease = {"apiVersion": "coordination.k8s.io/v1", "kind": "Lease", "metadata": metadata}
        if version:
            metadata["resourceVersion"] = version
            status, _ = self._api.call("PUT", f"{self._path}/{name}", lease, allowed=(409,))
        else:
            status, _ = self._api.call("POST", self._path, lease, allowed=(409,))
        return status != 409  # A conflict means that another write came first.

    def _name_of(self, key: str) -> str:
        return f"{self._name}-{hashlib.sha256(key.encode()).hexdigest()[:16]}"


def _etcd_credentials() -> dict[str, str] | None:
    name = os.environ.get("ETCDCTL_USER")
    if not name:
        return None
    password = os.environ.get("ETCDCTL_PASSWORD")
    if not password:
        name, _, password = name.partition(":")
    if not password:
        raise ValueError("ETCDCTL_USER has no password: set it to user:password, or set ETCDCTL_PASSWORD")
    return {"name": name, "password": password}


def _encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
