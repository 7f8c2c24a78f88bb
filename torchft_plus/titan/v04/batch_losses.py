"""Finds the losses of torchtitan 0.4 in which one micro-batch's gradient depends on the others of its step.

Groups compute their micro-batches independently, so such a loss differs from the stock job's. If it depends only on
the others' token counts, ``JobCounts`` repairs that.
"""

from __future__ import annotations

from typing import Any

from torchtitan.models.common.aux_loss import AuxLoss

_MULTI_TOKEN = "the multi-token loss is normalized over only a part of the batch"


class BatchLosses:
    """The losses of the model that the config ``model`` describes, on all pipeline stages.

    Args:
        model: The model's config.
        dataloader: The dataloader's config, which says whether there are further objectives.
    """

    def __init__(self, model: Any, dataloader: Any = None) -> None:
        configs = [config for _, config, _, _ in model.traverse(AuxLoss.Config, recurse=True) if config.coeff]
        kinds: set[Any] = {config._owner for config in configs}
        self._auxiliary = ", ".join(sorted(kind.__name__ for kind in kinds))
        stock_reset = vars(AuxLoss)["_reset_accumulators"]
        cumulative = sorted(kind.__name__ for kind in kinds if kind._reset_accumulators is not stock_reset)
        self.in_every_step = ""
        """How the loss differs whatever the batches hold, or an empty string."""
        if cumulative:
            self.in_every_step = f"the auxiliary loss {', '.join(cumulative)} counts only a part of the batch"
        elif getattr(dataloader, "num_mtp_layers", 0):
            self.in_every_step = _MULTI_TOKEN
        self.may_differ = bool(self.in_every_step or self._auxiliary)
        self.needs_only_counts = self.may_differ and not cumulative

    def difference(self, batch: Any) -> str:
        """Return how the loss of a step with ``batch`` differs from the stock job's, or an empty string."""
        if self.in_every_step:
            return self.in_every_step
        if batch.loss_token_counts.numel() > 1:
            return _MULTI_TOKEN
        # Its weight is exact as long as each routed token also counts in the main loss.
        if self._auxiliary and bool((batch.routing_token_counts != batch.loss_token_counts).any()):
            return f"the auxiliary loss {self._auxiliary} is normalized over only a part of the batch"
        return ""
