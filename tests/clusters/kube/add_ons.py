"""The real controllers of JobSet and Kueue, with their webhooks, where the tools folder has them.

It has the add-on NAME if it has the program ``usr/bin/NAME`` and the folder ``NAME/config`` of the same version.
"""

from __future__ import annotations

import base64
import json
import re
import shutil
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from kube.control_plane import ControlPlane
from kube.programs import ISOLATE, TOOLS

# Kueue reads a certificate from this fixed path, even if it serves no metrics.
_WITH_CERTIFICATE = (
    'mount -t tmpfs tmpfs /etc && mount --mkdir --bind "$0" /etc/kueue/metrics/certs && exec "$@"'
)


class AddOn(NamedTuple):
    name: str
    port: int
    webhooks: str
    """A pattern for the paths of the webhooks that the controller serves with these settings."""
    settings: dict[str, Any]

    @property
    def is_present(self) -> bool:
        return (TOOLS / "usr/bin" / self.name).exists() and self._components.is_dir()

    @property
    def _components(self) -> Path:
        return TOOLS / self.name / "config/components"

    def define(self, server: ControlPlane) -> None:
        """Let the server store and validate the add-on's objects."""
        for file in sorted(self._components.glob("crd/bases/*.yaml")):
            definition = yaml.load(file.read_text(), yaml.CSafeLoader)
            # Without the older versions, no conversion is needed.
            definition["spec"]["versions"] = [one for one in definition["spec"]["versions"] if one["storage"]]
            server.define(definition)

    def start(self, server: ControlPlane) -> None:
        """Start the controller. Its objects must be defined."""
        certificates = server.folder / f"{self.name}-certificates"
        certificates.mkdir()
        shutil.copy(server.folder / "cert.pem", certificates / "tls.crt")
        shutil.copy(server.folder / "key.pem", certificates / "tls.key")
        health = f"127.0.0.1:{self.port + 10_000}"
        settings = self.settings | {
            "kind": "Configuration",
            "leaderElection": {"leaderElect": False},
            "internalCertManagement": {"enable": False},
            "metrics": {"bindAddress": "0"},
            "health": {"healthProbeBindAddress": health},
            "webhook": {"port": self.port, "certDir": str(certificates)},
        }
        (server.folder / f"{self.name}.json").write_text(json.dumps(settings))
        program = ["env", f"KUBECONFIG={server.folder}/kubeconfig", self.name, f"--config={self.name}.json"]
        command = [*ISOLATE, "sh", "-c", _WITH_CERTIFICATE, str(certificates), *program]
        server.daemons.start(self.name, server.network, *command)
        server.daemons.until(lambda: server.answers(f"http://{health}/readyz"), self.name)
        self._register_webhooks(server)

    def _register_webhooks(self, server: ControlPlane) -> None:
        authority = base64.b64encode((server.folder / "ca.pem").read_bytes()).decode()
        for made in yaml.safe_load_all((self._components / "webhook/manifests.yaml").read_text()):
            served = []
            for hook in made["webhooks"]:
                path = hook["clientConfig"]["service"]["path"]
                if re.search(self.webhooks, path):
                    client = {"url": f"https://127.0.0.1:{self.port}{path}", "caBundle": authority}
                    served.append(hook | {"clientConfig": client, "timeoutSeconds": 30})
            server.create(made | {"metadata": {"name": self.name}, "webhooks": served})


JOB_SET = AddOn("jobset", 9443, "jobset", {"apiVersion": "config.jobset.x-k8s.io/v1alpha1"})
KUEUE = AddOn(
    "kueue",
    9444,
    "jobset|batch-v1-job|kueue-x",
    {
        "apiVersion": "config.kueue.x-k8s.io/v1beta2",
        "integrations": {"frameworks": ["batch/job", "jobset.x-k8s.io/jobset"]},
        "featureGates": {"VisibilityOnDemand": False},
    },
)
HAS_KUEUE = JOB_SET.is_present and KUEUE.is_present
