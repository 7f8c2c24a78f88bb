"""Lets every virtual rank start from the same frozen parameters, if the script updates them while it computes a batch.

Self-supervised recipes do that with a teacher. Without this, a group with two virtual ranks would update its teacher twice.
"""

from __future__ import annotations

from collections.abc import Iterable

import torch

from torchft_plus.core.manager.training.outcome import UnsupportedLoopError
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.reduce.readback import read_scalars

_PROBED_TENSORS = 16
_PROBED_VALUES = 256
_TRIAL_STEPS = 3
"""A teacher equals its student in the first step, so its updates show only later."""


class FrozenWeights:
    """Watches a sample of the parameters that no optimizer updates, and keeps a copy of them once they have changed.

    Args:
        parameters: all parameters of the model.
        optimized: those of the optimizers.
    """

    def __init__(self, parameters: Iterable[torch.Tensor], optimized: Iterable[torch.Tensor]) -> None:
        trained = {id(parameter): parameter.numel() for parameter in optimized if parameter.requires_grad}
        self._frozen = [parameter for parameter in parameters if id(parameter) not in trained]
        self._probed = self._frozen[:: max(1, len(self._frozen) // _PROBED_TENSORS)]
        # A teacher is about as large as its student. A frozen base model under an adapter is not worth a copy.
        may_be_teacher = sum(parameter.numel() for parameter in self._frozen) <= 2 * sum(trained.values())
        self._trials = _TRIAL_STEPS if may_be_teacher else 0
        """The number of further steps in which a copy is kept although nothing has changed yet."""
        self.changes = False
        """Whether a batch was seen to change them."""
        self._sample: list[torch.Tensor] = []
        self._copies: list[torch.Tensor] | None = None
        """The values when the running step began, if they were kept."""

    @torch.no_grad()
    def step_begins(self, holds_state: bool) -> None:
        """Call before the step's first batch."""
        self._sample = [probe.clone() for probe in self._probe()]
        self._copies = None
        if self.changes or (self._trials and holds_state):
            self._trials = max(0, self._trials - 1)
            device = None if self.changes else "cpu"
            self._copies = [local_part(parameter).to(device=device, copy=True) for parameter in self._frozen]

    @torch.no_grad()
    def further_accumulation_begins(self) -> None:
        """Undo the last accumulation's changes.

        Raises:
            UnsupportedLoopError: they are the first, and no copy was kept.
        """
        self.undo()
        if self.changes and self._copies is None:
            raise UnsupportedLoopError(
                "training_step has changed a parameter that the optimizer does not update, and this group must now run it "
                'for another group too: update that parameter in on_train_batch_end, or use batch="wait"'
            )

    @torch.no_grad()
    def undo(self) -> None:
        """Undo the step's changes, if a copy was kept."""
        self.check_sample()
        if self.changes and self._copies is not None:
            for parameter, kept in zip(self._frozen, self._copies, strict=True):
                local_part(parameter).copy_(kept)

    @torch.no_grad()
    def check_sample(self) -> None:
        """Note whether the sample has changed since the step began. This waits once for the device."""
        if not self.changes:
            pairs = list(zip(self._sample, self._probe(), strict=False))
            is_resized = any(before.shape != now.shape for before, now in pairs)
            self.changes = is_resized or any(read_scalars([(before != now).any() for before, now in pairs]))

    def _probe(self) -> list[torch.Tensor]:
        return [local_part(parameter).flatten()[:_PROBED_VALUES] for parameter in self._probed]
