"""Keeps FSDP2 from holding gradients outside ``.grad`` after a backward.

Scripts defer FSDP2's reduction to the batch that they take for the last of a step. In ``loader.steps()`` any batch may be
the last, and the sum in ``.grad`` is rescaled or dropped between two batches, which would miss a deferred gradient.
"""

from __future__ import annotations

import functools
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from typing import Any

import torch

from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.state.joiner.fsdp import fsdp_modules
from torchft_plus.core.state.model.fsdp import parameter_groups


class FsdpSync:
    """Overrides ``set_requires_gradient_sync``, ``set_requires_all_reduce`` and ``set_is_last_backward`` during a batch.

    A script may call those at any time before its backward, so the settings are replaced where FSDP2 reads them.

    Args:
        parameters: only the FSDP2 modules that shard one of these are affected.
    """

    def __init__(self, parameters: Iterable[torch.Tensor]) -> None:
        held = set(map(id, parameters))
        self._groups = [
            (state, group)
            for state in _fsdp_states()
            for group in parameter_groups(state)
            if any(id(parameter.sharded_param) in held for parameter in group.fsdp_params)
        ]
        self._patches = ExitStack()
        self.may_defer = False
        """A framework defers only within an accumulation, whose micro-batches have one weight, so its settings are kept."""

    def batch_begins(self) -> None:
        """Make every backward reduce its gradients into ``.grad``."""
        self._patches.close()
        for state, group in self._groups:
            reducing = functools.partial(self._reduce, state, group, group.post_backward)
            self._patches.enter_context(replaced(group, post_backward=reducing))

    def batch_ended(self) -> bool:
        """Return whether the batch's gradients are complete. They are not if the script has yet to finalize its backward."""
        self._patches.close()
        return self.may_defer or not any(
            getattr(state._state_ctx, "manual_backward_finalization_active", False)
            for state, _ in self._groups
        )

    def reshard(self) -> None:
        """Free the parameters that ``set_reshard_after_backward(False)`` has kept, which the update would not reach."""
        for _, group in self._groups:
            if not group.reshard_after_backward:
                group.reshard()

    def _reduce(self, state: Any, group: Any, post_backward: Callable[..., None], *unused: Any) -> None:
        if not self.may_defer:
            group.reduce_grads = group.all_reduce_grads = state._state_ctx.is_last_backward = True
        post_backward(*unused)


def _fsdp_states() -> list[Any]:
    """Return the state of each ``fully_shard`` call of this process."""
    if modules := fsdp_modules():
        require(Feature.FSDP)
    return list(dict.fromkeys(module._get_fsdp_state() for module in modules))
