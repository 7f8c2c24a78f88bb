"""Reads FSDP2's private state in every supported version of torch."""

from __future__ import annotations

from typing import Any


def parameter_groups(state: Any) -> list[Any]:
    """Return the ``FSDPParamGroup`` objects of an ``FSDPState``. Before torch 2.12, it has at most one."""
    if hasattr(state, "_fsdp_param_groups"):
        return state._fsdp_param_groups
    return [] if state._fsdp_param_group is None else [state._fsdp_param_group]
