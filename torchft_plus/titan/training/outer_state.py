"""The global weights and outer momentum, which a DiLoCo or LocalSGD run adds to torchtitan's checkpoint."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch

from torchft_plus.core.semi_sync.fragment import Fragment


class OuterState:
    """Exposes the outer state to a torch checkpoint as named tensors, so that DTensors are saved and loaded by shard.

    Args:
        fragments: The fragments, whose outer optimizers are plain SGD. Their momentum buffers are created
            immediately.
    """

    def __init__(self, fragments: Sequence[Fragment]) -> None:
        self.fragments = list(fragments)
        self.loaded = False
        """Whether the state was loaded from a checkpoint."""
        for fragment in self.fragments:
            _make_momentum(fragment)

    def state_dict(self) -> dict[str, Any]:
        """Return ``global`` and ``momentum``, each keyed by parameter name."""
        return {"global": self._global(), "momentum": self._momentum()}

    @torch.no_grad()
    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        """Copy in the loaded tensors, unless torch has loaded into ours in place."""
        for kind, own in (("global", self._global()), ("momentum", self._momentum())):
            for name, tensor in own.items():
                loaded = state_dict[kind][name]
                if loaded is not tensor:
                    tensor.copy_(loaded)
        self.loaded = True

    def _global(self) -> dict[str, torch.Tensor]:
        return {n: p.detach() for fragment in self.fragments for n, p in fragment.named_shared()}

    def _momentum(self) -> dict[str, torch.Tensor]:
        return {
            name: fragment.outer_optimizer.state[parameter]["momentum_buffer"]
            for fragment in self.fragments
            for name, parameter in fragment.named_shared()
            if fragment.outer_optimizer.defaults["momentum"]
        }


def _make_momentum(fragment: Fragment) -> None:
    """Create zero momentum buffers. This equals SGD's lazy creation, and gives every group the same tensors at once."""
    if fragment.outer_optimizer.defaults["momentum"]:
        for parameter in fragment.shared:
            fragment.outer_optimizer.state[parameter]["momentum_buffer"] = torch.zeros_like(
                parameter, requires_grad=False
            )
