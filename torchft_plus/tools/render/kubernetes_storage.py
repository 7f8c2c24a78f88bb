"""Tells which of the files that a host writes outlast its pod."""

from __future__ import annotations

from pathlib import PurePosixPath
from posixpath import join, normpath
from typing import Literal

from torchft_plus.tools.render.kubernetes_pods import host_pod
from torchft_plus.tools.render.kubernetes_values import Values

_POD_LOCAL = {"emptyDir", "ephemeral", "configMap", "secret", "projected", "downwardAPI", "image"}
_SHARED = {"persistentVolumeClaim", "nfs", "cephfs", "azureFile"}


def storage_of(values: Values, path: str) -> Literal["shared", "pod", "unknown"]:
    """Return where a host's writes to ``path`` go. A hostPath volume, for one, may be a local disk or a shared mount."""
    if "://" in path:
        return "shared"
    spec = host_pod(values, 0)["spec"]
    container = spec["containers"][0]
    place = PurePosixPath(normpath(join(container.get("workingDir", ""), path)))
    mounts = [
        candidate
        for candidate in container.get("volumeMounts", ())
        if place.is_relative_to(str(candidate.get("mountPath")))
    ]
    if not mounts:
        return "pod"
    mount = max(mounts, key=lambda mount: len(mount["mountPath"]))
    volume = next(
        (candidate for candidate in spec.get("volumes", ()) if candidate.get("name") == mount.get("name")),
        None,
    )
    if not volume or mount.get("readOnly") or _POD_LOCAL.intersection(volume):
        return "pod"
    return "shared" if _SHARED.intersection(volume) else "unknown"


def lasting_mounts(values: Values) -> list[str]:
    """Return the folders of a host whose files outlast its pod."""
    container = host_pod(values, 0)["spec"]["containers"][0]
    paths = (str(mount.get("mountPath")) for mount in container.get("volumeMounts", ()))
    return [path for path in paths if storage_of(values, path) != "pod"]
