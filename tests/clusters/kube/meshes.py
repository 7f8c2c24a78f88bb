"""A stand-in for Monarch's operator. Like that, it gives each MonarchMesh a StatefulSet and a headless Service."""

from __future__ import annotations

from typing import Any

from kube.control_plane import CORE, ControlPlane, schemaless
from kube.job_sets import owner_reference

MESHES = "/apis/monarch.pytorch.org/v1alpha1/namespaces/default/monarchmeshes"
_STATEFUL_SETS = "/apis/apps/v1/namespaces/default/statefulsets"


def start_operator(server: ControlPlane) -> dict[str, Any]:
    """Return all meshes that have existed, as ``ControlPlane.watch`` does."""
    server.define(schemaless("monarch.pytorch.org", "v1alpha1", "MonarchMesh", "monarchmeshes"))
    meshes = server.watch(MESHES, keep_deleted=True)
    served: set[str] = set()

    def turn() -> None:
        for uid, mesh in meshes.copy().items():
            if uid not in served:
                _serve(server, mesh)
                served.add(uid)

    server.repeat(turn)
    return meshes


def _serve(server: ControlPlane, mesh: Any) -> None:
    name = mesh["metadata"]["name"]
    selector = {"app.kubernetes.io/name": "monarch-worker", "monarch.pytorch.org/mesh-name": name}
    metadata = {"name": name, "ownerReferences": [owner_reference(mesh)]}
    ports = [{"name": "monarch", "port": mesh["spec"]["port"]}]
    service = {
        "metadata": metadata | {"name": f"{name}-svc"},
        "spec": {"clusterIP": "None", "selector": selector, "ports": ports},
    }
    server.call("POST", f"{CORE}/services", service, (409,))
    template = mesh["spec"]["podTemplate"]
    labels = template.get("metadata", {}).get("labels", {}) | selector
    spec = {
        "replicas": mesh["spec"]["replicas"],
        "serviceName": f"{name}-svc",
        "selector": {"matchLabels": selector},
        "podManagementPolicy": "Parallel",
        "template": template | {"metadata": template.get("metadata", {}) | {"labels": labels}},
    }
    server.call("POST", _STATEFUL_SETS, {"metadata": metadata, "spec": spec}, (409,))
