"""Replica state: the registry, the donor that serves state, and the joiner that catches up without blocking its peers.

A joiner takes part from its first quorum, with zeros that are not counted:

- It fetches and applies the base's *plain values*: optimizer options, schedules, data positions and changed attributes.
- It downloads the tensors in place, in the background, and records its optimizer steps meanwhile.
- It replays the record, spread over step boundaries so that no group waits.
- The result is verified (rule M15).

Donors share a download in proportion to their speed, and a donor's death costs only its running 4 MiB pieces. A donor
that lacks the memory for its copy drops the snapshot. Each side hashes the state once, so corruption shows at the end
and the recovery starts over. From then on that joiner asks for a checksum of each piece, and corruption costs only that
piece.

A joiner skips every shared tensor that it already holds, such as a frozen base model. The check at the end includes
those tensors. A group that has not loaded its weights, as under TorchTitan, fetches them all.

State is not kept in shared memory across a restart. Only the newest snapshot is useful, and copying it at every commit
costs more than one fetch.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torchft_plus.core.state.donor.server import StateServer
    from torchft_plus.core.state.errors import StateError
    from torchft_plus.core.state.joiner.catch_up import CatchUp
    from torchft_plus.core.state.joiner.fetch import FetchReport, fetch_state
    from torchft_plus.core.state.model.manifest import Manifest
    from torchft_plus.core.state.model.registry import StateRegistry, describe_mismatch

_HOMES = {
    "CatchUp": "torchft_plus.core.state.joiner.catch_up",
    "StateError": "torchft_plus.core.state.errors",
    "FetchReport": "torchft_plus.core.state.joiner.fetch",
    "fetch_state": "torchft_plus.core.state.joiner.fetch",
    "Manifest": "torchft_plus.core.state.model.manifest",
    "StateRegistry": "torchft_plus.core.state.model.registry",
    "describe_mismatch": "torchft_plus.core.state.model.registry",
    "StateServer": "torchft_plus.core.state.donor.server",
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
