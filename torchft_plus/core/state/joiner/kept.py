"""The shard that a surviving rank carries into its group's next incarnation (``manager.surviving_rank``).

The next fetch skips the tensors of it that still equal the donors'. That is all of them if the other groups have
committed nothing meanwhile: they are still in the same DiLoCo window, or are too few to continue.
"""

from __future__ import annotations

import torch

from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.digest import plain
from torchft_plus.core.state.model.registry import StateRegistry

_kept: dict[str, torch.Tensor] = {}


def keep(registry: StateRegistry) -> None:
    """Keep the bytes of all registered tensors in host memory, so that the device is free for the next model."""
    forget()
    try:
        entries = registry.snapshot().entries if registry.holds_state else ()
    except StateError:
        return
    _kept.update({name: plain(entry.local).cpu() for name, entry in entries})


def forget() -> None:
    """Free the retained state."""
    _kept.clear()


def take() -> dict[str, torch.Tensor]:
    """Return the retained bytes by tensor name, and forget them."""
    taken = dict(_kept)
    forget()
    return taken
