"""Pod patches, which fit the pods of a run to a cluster (docs/clusters/kubernetes.md).

The template "merge" in ``configs/helm/templates/_pods.tpl`` implements the same rules. SkyPilot's tasks are merged by them too.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from typing import Any, cast

from torchft_plus.core.config import ConfigError
from torchft_plus.core.process.documents import Limits, OverLimit
from torchft_plus.core.process.yaml_documents import parse_yaml

Object = dict[str, Any]
_SECTIONS = ("all", "host", "worker", "launcher", "lighthouse")
_PARTS = ("metadata", "spec", "container")
MAX_PATCH_BYTES = 128 << 10
"""Limits the file, and also its text once the aliases are expanded."""
_LIMITS = Limits(values=5_000, characters=MAX_PATCH_BYTES)


def parse_sections(text: str, source: str, sections: Sequence[str]) -> Object:
    """Parse the YAML of a patch with a mapping for some of ``sections``. ``source`` names it in errors. Raises ConfigError."""
    try:
        patch = json.loads(json.dumps(parse_yaml(text, _LIMITS), allow_nan=False))
    except OverLimit as error:
        raise ConfigError(f"{source} {error}.") from error
    except (TypeError, ValueError) as error:
        problem = " ".join(str(error).split())
        raise ConfigError(
            f"{source} is not one YAML document of strings, numbers and booleans: {problem}."
        ) from error
    for section, parts in _mapping(patch, source, sections).items():
        if not isinstance(parts, dict):
            raise ConfigError(f"{section} in {source} must be a mapping.")
    return cast("Object", patch)


def parse_patch(text: str, source: str) -> Object:
    """Parse a pod patch. ``source`` names it in errors. Raises ConfigError."""
    patch = parse_sections(text, source, _SECTIONS)
    for section, parts in patch.items():
        for part, value in _mapping(parts, f"{section} in {source}", _PARTS).items():
            if not isinstance(value, dict):
                raise ConfigError(f"{section}.{part} in {source} is {value!r}, expected a mapping.")
        containers = parts.get("spec", {}).get("containers", [])
        if not isinstance(containers, list) or not all(
            isinstance(container, dict) and "image" in container for container in cast(list[Any], containers)
        ):
            raise ConfigError(
                f"{section}.spec.containers in {source} adds sidecars, and must be a list in which each has an image:"
                f" to change the main container, use {section}.container."
            )
        if not isinstance(parts.get("spec", {}).get("initContainers") or [], list):
            raise ConfigError(f"{section}.spec.initContainers in {source} must be a list.")
        if parts.get("metadata", {}).get("labels", {}) is None:
            raise ConfigError(
                f"{section}.metadata.labels in {source} deletes the labels by which the run finds its pods: set only"
                " single labels to null."
            )
    return patch


def apply_patches(pod: Object, patches: Sequence[Object], component: str) -> Object:
    """Merge each patch's section "all", and then its section ``component``, into ``pod``. Raises ConfigError."""
    for patch in patches:
        for section in ("all", component):
            pod = _merge(pod, patch.get(section, {}), section)
    return pod


def _mapping(value: Any, subject: str, keys: Sequence[str]) -> Object:
    if not isinstance(value, dict):
        raise ConfigError(f"{subject} must be a mapping with some of the keys {', '.join(keys)}.")
    for key in (mapping := cast(Object, value)):
        if key not in keys:
            raise ConfigError(f"{subject} has the unknown key {key!r}: use {', '.join(keys)}.")
    return mapping


def _merge(base: Object, patch: Object, path: str) -> Object:
    merged = dict(base)
    for key, value in patch.items():
        old: Any = base.get(key)
        if value is None:
            merged.pop(key, None)
        elif isinstance(old, dict | list) and not isinstance(value, kind := type(cast(object, old))):
            raise ConfigError(f"{path}.{key} in a patch must be a {'list' if kind is list else 'mapping'}.")
        elif isinstance(value, dict):
            merged[key] = _merge(
                cast(Object, old) if isinstance(old, dict) else {}, cast(Object, value), f"{path}.{key}"
            )
        elif isinstance(old, list):
            merged[key] = _merge_list(cast(list[Any], old), cast(list[Any], value), f"{path}.{key}")
        else:
            merged[key] = value
    return merged


def _merge_list(base: list[Any], patch: list[Any], path: str) -> list[Any]:
    merged = list(base)
    for item in patch:
        index = next((place for place, existing in enumerate(merged) if _is_same(existing, item)), None)
        if index is not None:
            merged[index] = _merge(merged[index], item, path)
        else:
            merged.append(item)
    return merged


def _is_same(old: Any, item: Any) -> bool:
    """Return whether ``item`` changes ``old``. Tolerations of one key are distinct if their effects or values differ."""
    if not _identity(item) or _identity(item) != _identity(old):
        return False
    fields = ("effect", "value") if "key" in item else ()
    return not any(item.get(name) and old.get(name) and item[name] != old[name] for name in fields)


def _identity(item: object) -> object:
    """Return what identifies an item of a list, or None if it is always appended."""
    fields = cast(Object, item) if isinstance(item, dict) else {}
    return fields.get("mountPath") or fields.get("name") or fields.get("key")
