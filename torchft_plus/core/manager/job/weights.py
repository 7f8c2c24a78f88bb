"""Samples a rank's weights, to tell cheaply whether they have changed."""

from __future__ import annotations

from collections.abc import Callable, Sequence

import torch

from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.core.state.model.composite import leaves

_PROBED_TENSORS = 16
_PROBED_VALUES = 256


class Weights:
    """The parameters of the wrapped models.

    Args:
        attached: the Manager's reductions. The list grows until the first step.
    """

    def __init__(self, attached: Sequence[AttachedReduction]) -> None:
        self._attached = attached

    def tensors(self) -> list[torch.Tensor]:
        """Return the parameters."""
        return [tensor for part in self._attached for _, tensor in part.held_parameters()]

    def probe(self) -> object:
        """Return a sample of the trained weights."""
        return self._sample(self._probed_indices())

    def watch(self) -> Callable[[], bool]:
        """Return a function that tells whether the script has since replaced the weights, for example by their average."""
        indices = self._probed_indices()  # A script may switch requires_grad within a step.
        before = self._sample(indices)
        return lambda: self._sample(indices) != before

    def _probed_indices(self) -> set[int]:
        weights = self.tensors()
        trained = [index for index, tensor in enumerate(weights) if tensor.requires_grad]
        candidates = trained or range(len(weights))
        return set(candidates[:: max(1, len(candidates) // _PROBED_TENSORS)])

    @torch.no_grad()
    def _sample(self, indices: set[int]) -> str:
        chosen = [tensor for index, tensor in enumerate(self.tensors()) if index in indices]
        return repr(
            [leaf.flatten()[:_PROBED_VALUES].tolist() for tensor in chosen for leaf in leaves(tensor)]
        )
