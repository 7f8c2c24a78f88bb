"""The shard that a surviving rank carries into its group's next incarnation (``manager.survivor``).

This avoids the fetch only if the other groups have committed nothing meanwhile: they are still in the same DiLoCo
window, or are too few to continue.
"""

from __future__ import annotations

import torch

from lighthouse.common.messages import Head
from torchft_plus.state.errors import StateError
from torchft_plus.state.model.digest import plain
from torchft_plus.state.model.load_plan import LoadPlan
from torchft_plus.state.model.registry import StateRegistry

_kept: dict[Head, dict[str, torch.Tensor]] = {}


def keep(registry: StateRegistry, head: Head) -> None:
    """Keep the bytes of all registered tensors in host memory, so that the device is free for the next model."""
    forget()
    try:
        entries = registry.snapshot().entries if registry.holds_state else ()
    except StateError:
        return
    _kept[head] = {name: plain(entry.local.detach()).cpu() for name, entry in entries}


def forget() -> None:
    """Free the retained state."""
    _kept.clear()


def fill(plan: LoadPlan) -> bool:
    """Copy the kept shard into ``plan``'s targets, and free it. Returns True if nothing is left to fetch.

    The result is checked against the donors' digest, since a rank may have been interrupted between a commit and
    its update.
    """
    tensors, manifest = _kept.get(plan.manifest.head), plan.manifest
    forget()
    sizes = {spec.name: spec.size_bytes for spec in manifest.tensors}
    if tensors is None or {name: data.numel() for name, data in tensors.items()} != sizes:
        return False
    plan.copy_from([tensors[name] for name in sizes])
    return plan.state_digest() == manifest.state_digest
