"""Checks, before each step is applied, that the optimizer's gradients were reduced."""

from __future__ import annotations

from collections.abc import Iterable

import torch

from torchft_plus.core.reduce.local_tensors import local_part


class Coverage:
    """Tracks which gradients of a step were averaged, by attached reductions or by the script's own ``allreduce`` calls.

    A script without attached reductions may reduce a packed or compressed copy of its gradients. The only possible
    check is then that it has reduced at least one number per gradient.
    """

    def __init__(self) -> None:
        self._held: set[int] | None = None
        self._memory: set[int] = set()
        self._elements = 0

    def attach(self, parameters: Iterable[torch.Tensor]) -> None:
        """Mark ``parameters`` as averaged in every step."""
        self._held = (self._held or set()) | {id(parameter) for parameter in parameters}

    def begin(self) -> None:
        """Forget the previous step's manual reductions."""
        if self._elements:
            self._memory.clear()
            self._elements = 0

    def reduced_by_hand(self, tensor: torch.Tensor) -> None:
        """Record that the script passed ``tensor`` to ``Manager.allreduce``."""
        self._memory.add(_address(tensor))
        self._elements += tensor.numel()

    def unreduced(self, parameters: Iterable[torch.Tensor], alone: bool) -> torch.Tensor | None:
        """Return a parameter whose gradient is not known to be averaged, or None.

        Args:
            parameters: the parameters of an optimizer that is about to step.
            alone: whether no other group contributed to this step.
        """
        held = self._held or set()
        parameters = list(parameters)
        if held.issuperset(map(id, parameters)):
            return None
        loose = [
            parameter for parameter in parameters if id(parameter) not in held and parameter.grad is not None
        ]
        if not loose:
            return None
        if self._held is None:
            return None if alone or self._elements >= len(loose) else loose[0]
        loose = [
            parameter
            for parameter in loose
            if parameter.grad is not None and _address(parameter.grad) not in self._memory
        ]
        copied = sum(parameter.numel() for parameter in loose) <= self._elements
        return None if not loose or copied else loose[0]


def _address(tensor: torch.Tensor) -> int:
    return local_part(tensor.detach()).untyped_storage().data_ptr()
