"""Replica state: the registry, the donor that serves state, and the joiner that catches up without blocking its peers."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torchft_plus.state.donor.server import StateServer
    from torchft_plus.state.errors import StateError
    from torchft_plus.state.joiner.catch_up import CatchUp
    from torchft_plus.state.joiner.fetch import FetchReport, fetch_state
    from torchft_plus.state.model.manifest import Manifest
    from torchft_plus.state.model.registry import StateRegistry, describe_mismatch

_HOMES = {
    "CatchUp": "torchft_plus.state.joiner.catch_up",
    "StateError": "torchft_plus.state.errors",
    "FetchReport": "torchft_plus.state.joiner.fetch",
    "fetch_state": "torchft_plus.state.joiner.fetch",
    "Manifest": "torchft_plus.state.model.manifest",
    "StateRegistry": "torchft_plus.state.model.registry",
    "describe_mismatch": "torchft_plus.state.model.registry",
    "StateServer": "torchft_plus.state.donor.server",
}
"""Imported on first use, so that importing a pure module such as ``donor_choice`` does not import torch."""

__all__ = [
    "CatchUp",
    "FetchReport",
    "Manifest",
    "StateError",
    "StateRegistry",
    "StateServer",
    "describe_mismatch",
    "fetch_state",
]


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(importlib.import_module(_HOMES[name]), name)
