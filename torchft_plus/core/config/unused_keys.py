"""Finds keys of our tables that are valid, but have no effect together with the rest of the run file."""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from dataclasses import fields
from typing import Any

from torchft_plus.core.config.batch import LoaderOptions
from torchft_plus.core.config.options import Options

_READ_BY_LAUNCHER = {
    *("enable", "process_group", "replica_id", "group_size", "min_replica_size", "lighthouse", "budget"),
    *("semi_sync_method", "sync_steps", "num_fragments", "module_fqns_per_model_fragment"),
    *(field.name for field in (*fields(Options), *fields(LoaderOptions))),
}
"""The keys of ``[fault_tolerance]`` that the launcher uses, or passes on as variables."""
SET_BY_LAUNCHER = {
    *("RANK", "WORLD_SIZE", "LOCAL_RANK", "LOCAL_WORLD_SIZE", "MASTER_ADDR", "MASTER_PORT"),
    *("GROUP_RANK", "GROUP_WORLD_SIZE", "ROLE_RANK", "ROLE_WORLD_SIZE"),
    *("REPLICA_ID", "REPLICA_GROUP_ID", "NUM_REPLICA_GROUPS", "TORCHFT_LIGHTHOUSE", "TORCHFT_PLUS_EVENTS"),
    *("TORCHFT_PLUS_INCARNATION", "TORCHFT_PLUS_STARTING_GROUPS"),
}
"""The variables that identify a rank, its group and its run."""


def unused_keys(document: Mapping[str, Any], file_name: str, is_local: bool) -> list[str]:
    """Return a warning for each such key.

    Args:
        document: the run file with its overrides, after its tables have been checked.
        file_name: a ``launch.command`` that names the file is assumed to read it.
        is_local: ``launch.backend`` is "local".
    """
    keys = list(document.get("fault_tolerance", {}))
    if "launch" in document:
        found = _with_launcher(document["launch"], keys, file_name, is_local)
    else:
        found = _without_launcher(document, keys)
    return [f"{key} has no effect, because {reason}" for key, reason in found]


def _without_launcher(document: Mapping[str, Any], keys: list[str]) -> Iterator[tuple[str, str]]:
    for key in document.get("lighthouse", {}):
        yield f"lighthouse.{key}", "only a file with [launch] starts a Lighthouse"
    if keys and "enable" not in keys:
        yield "[fault_tolerance]", "fault_tolerance.enable is not set"


def _with_launcher(
    launch: Mapping[str, Any], keys: list[str], file_name: str, is_local: bool
) -> Iterator[tuple[str, str]]:
    if "replica_id" in keys:
        yield "fault_tolerance.replica_id", "the launcher names the groups"
    if command := launch.get("command"):
        if "module" in launch:
            yield "launch.module", "launch.command is set"
        if not any(os.path.basename(word).endswith(file_name) for word in command):
            for key in keys:
                if key not in _READ_BY_LAUNCHER:
                    yield f"fault_tolerance.{key}", "the program of launch.command must set it itself"
    if launch.get("preload") and not launch.get("zygote", True):
        yield "launch.preload", "launch.zygote is false"
    if "host_check_timeout_s" in launch and not launch.get("host_check"):
        yield "launch.host_check_timeout_s", "launch.host_check is not set"
    for key in ("bind", "address", "host_start_s"):
        if is_local and key in launch:
            yield f"launch.{key}", 'launch.backend is "local"'
    for name in launch.get("env", {}):
        if name in SET_BY_LAUNCHER:
            yield f"launch.env.{name}", "the launcher sets this variable"
