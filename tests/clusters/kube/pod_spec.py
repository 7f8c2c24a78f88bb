"""Resolves a pod's command, variables and volumes, as a kubelet does. A source that it does not know is an error."""

from __future__ import annotations

import base64
import os
import re
from pathlib import Path
from typing import Any

from daemons import eventually

from kube.control_plane import CORE, ControlPlane
from kube.sandbox import Container, Mount


def resolve(server: ControlPlane, pod: Any, folder: Path) -> Container:
    """Create the pod's volumes in ``folder``, and describe its only container."""
    spec = pod["spec"]
    (container,) = spec["containers"]
    unknown = {"initContainers", "hostNetwork", "envFrom", "lifecycle", "livenessProbe", "startupProbe"}
    assert not unknown.intersection(spec | container), "the test nodes lack this feature"
    services = {
        one["metadata"]["name"]: one["spec"] for one in server.call("GET", f"{CORE}/services")["items"]
    }
    variables = _service_variables(services)
    for variable in container.get("env", ()):
        if (value := _value(server, pod, variable, variables)) is not None:
            variables[variable["name"]] = value
    volumes = {one["name"]: _volume(server, pod, one, folder / one["name"]) for one in spec["volumes"]}
    mounts = {}
    for mount in container["volumeMounts"]:
        source, is_read_only = volumes[mount["name"]]
        if "subPath" in mount:
            source /= mount["subPath"]
            source.mkdir(parents=True, exist_ok=True)
        mounts[mount["mountPath"]] = Mount(source, is_read_only or mount.get("readOnly", False))
    security = spec["securityContext"] | container.get("securityContext", {})
    if "fsGroup" in security:
        for source in filter(None, (mount.source for mount in mounts.values())):
            source.chmod(0o2775)
            for path in (source, *source.iterdir()):
                os.chown(path, -1, security["fsGroup"], follow_symlinks=False)
    return Container(
        command=[_expand(word, variables) for word in (*container["command"], *container["args"])],
        variables=variables,
        mounts=mounts,
        directory=container.get("workingDir", "/workspace"),
        hostname=spec.get("hostname", pod["metadata"]["name"]),
        names={name: service["clusterIP"] for name, service in services.items()},
        security=security,
    )


def _service_variables(services: dict[str, Any]) -> dict[str, str]:
    variables = {}
    for name, service in services.items():
        prefix = name.upper().replace("-", "_")
        port = service["ports"][0]["port"]
        variables[f"{prefix}_SERVICE_HOST"] = service["clusterIP"]
        variables[f"{prefix}_SERVICE_PORT"] = str(port)
        variables[f"{prefix}_PORT"] = f"tcp://{service['clusterIP']}:{port}"
    return variables


def _expand(text: str, variables: dict[str, str]) -> str:
    return re.sub(
        r"\$\$|\$\((\w+)\)", lambda found: variables.get(found[1], found[0]) if found[1] else "$", text
    )


def _value(server: ControlPlane, pod: Any, variable: Any, earlier: dict[str, str]) -> str | None:
    if "valueFrom" not in variable:
        return _expand(variable.get("value", ""), earlier)
    if reference := variable["valueFrom"].get("secretKeyRef"):
        return _secret(server, reference["name"], reference.get("optional", False)).get(reference["key"])
    return _field(pod, variable["valueFrom"])


def _field(pod: Any, source: Any) -> str:
    section, name, key = re.fullmatch(
        r"(\w+)\.(\w+)(?:\['(.+)'\])?", source["fieldRef"]["fieldPath"]
    ).groups()
    return pod[section][name][key] if key else pod[section][name]


def _secret(server: ControlPlane, name: str, is_optional: bool = False) -> dict[str, str]:
    secret = server.call("GET", f"{CORE}/secrets/{name}", allowed=(404,) * is_optional) or {"data": {}}
    return {key: base64.b64decode(value).decode() for key, value in secret["data"].items()}


def _volume(server: ControlPlane, pod: Any, volume: Any, folder: Path) -> Mount:
    ((kind, source),) = ((key, value) for key, value in volume.items() if key != "name")
    if kind == "persistentVolumeClaim":
        claim = server.call("GET", f"{CORE}/persistentvolumeclaims/{source['claimName']}")
        bound = server.call("GET", f"/api/v1/persistentvolumes/{claim['spec']['volumeName']}")
        return Mount(Path(bound["spec"]["hostPath"]["path"]))
    folder.mkdir(parents=True)
    if kind == "emptyDir":
        folder.chmod(0o777)
        return Mount(None if source.get("medium") == "Memory" else folder)
    for part in source["sources"] if kind == "projected" else [volume]:
        for name, text in _files(server, pod, part).items():
            (folder / name).write_text(text)
            (folder / name).chmod(source["defaultMode"])
    return Mount(folder, is_read_only=True)


def _files(server: ControlPlane, pod: Any, source: Any) -> dict[str, str]:
    match source:
        case {"configMap": {"name": name}}:
            return eventually(lambda: server.call("GET", f"{CORE}/configmaps/{name}"))["data"]
        case {"secret": {"secretName": name}}:
            return _secret(server, name)
        case {"downwardAPI": {"items": items}}:
            return {item["path"]: _field(pod, item) for item in items}
        case {"serviceAccountToken": {"path": name}}:
            path = f"{CORE}/serviceaccounts/{pod['spec']['serviceAccountName']}/token"
            bound = {"apiVersion": "v1", "kind": "Pod", "name": pod["metadata"]["name"]}
            return {name: server.call("POST", path, {"spec": {"boundObjectRef": bound}})["status"]["token"]}
    raise NotImplementedError(source)
