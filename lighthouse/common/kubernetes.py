"""A client for the API of the Kubernetes cluster that this process runs in.

"Dependencies" in docs/architecture.md says why it is not lightkube or the official client.
"""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator
from pathlib import Path
from typing import Any

from lighthouse.common.addresses import join_address
from lighthouse.common.web_api import ApiError, call_json, site_context, stream_json

_KUBERNETES_CALL_S = 10.0
"""The wait for a reply of the Kubernetes API."""
ACCOUNT_VARIABLE = "TORCHFT_PLUS_SERVICE_ACCOUNT"
RUN_VARIABLE = "TORCHFT_PLUS_RUN"
"""The run's name. It is set only in the launcher's pod."""
POD_UID_VARIABLE = "TORCHFT_PLUS_POD_UID"
"""The UID of an agent's pod."""
ADMITTED_FILE = "admitted"
"""An agent creates this file in its ``--folder`` once a launcher has accepted it. Its pod is ready from then on."""
DIGEST_LABEL = "torchft-plus/digest"
DIGEST_VARIABLE = "MANIFEST_DIGEST"
"""Both hold a digest of the settings from which the manifests were made."""
ON_DEMAND_LABEL = "torchft-plus/on-demand"
"""Marks a JobSet that the launcher suspends and resumes as the run is scaled. Its value is the G of "host-G-N"."""
RUN_UID = "${TORCHFT_PLUS_RUN_UID}"
"""In the launcher's ``launch.folder``, this stands for the UID of the run's ConfigMap."""
_MERGE_PATCH = {"Content-Type": "application/merge-patch+json"}
_ACCOUNT = "/var/run/secrets/kubernetes.io/serviceaccount"


class KubernetesApi:
    """Calls the API server with the pod's service account. Thread-safe.

    Args:
        timeout_s: The timeout of each call, in seconds.

    Raises:
        ApiError: This process is not in a pod with a service account.
    """

    def __init__(self, timeout_s: float = _KUBERNETES_CALL_S) -> None:
        self._account = Path(os.environ.get(ACCOUNT_VARIABLE, _ACCOUNT))
        self._timeout_s = timeout_s
        try:
            host, port = os.environ["KUBERNETES_SERVICE_HOST"], int(os.environ["KUBERNETES_SERVICE_PORT"])
            self.namespace = (self._account / "namespace").read_text().strip()
            self._context = site_context(self._account / "ca.crt")
        except (KeyError, ValueError, OSError) as error:
            raise ApiError(f"this process is not in a pod with a service account ({error!r})") from error
        self._server = f"https://{join_address(host, port)}"

    def call(
        self, method: str, path: str, body: object = None, allowed: Collection[int] = ()
    ) -> tuple[int, Any]:
        """Send a request to ``path``. See ``call_json`` for the arguments and the result."""
        return call_json(
            method,
            self._server + path,
            body,
            timeout_s=self._timeout_s,
            context=self._context,
            headers=self._authorization() | (_MERGE_PATCH if method == "PATCH" else {}),
            allowed=allowed,
        )

    def stream(self, path: str, silence_s: float) -> Iterator[Any]:
        """Follow a watch, which fails after ``silence_s`` without data. See ``stream_json`` for the result."""
        return stream_json(
            self._server + path, timeout_s=silence_s, context=self._context, headers=self._authorization()
        )

    def _authorization(self) -> dict[str, str]:
        try:
            token = (self._account / "token").read_text().strip()  # The kubelet rotates it hourly.
        except OSError as error:
            raise ApiError(f"the token of the service account cannot be read: {error.strerror}") from error
        return {"Authorization": f"Bearer {token}"}
