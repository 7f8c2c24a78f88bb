"""Prepares the gradients of torchtitan's models for reduction across groups."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed._composable.replicate import DDP
from torch.distributed.tensor import DTensor

IGNORE_INDEX = -100
"""Label of a token that does not count, in torch and in torchtitan."""


def lay_out_gradient(parameter: torch.Tensor) -> None:
    """Redistribute a gradient to the placements of its parameter.

    Tensor parallelism without FSDP leaves some gradients as partial sums, which the optimizer would redistribute in
    its step. All ranks of a group run the same backward, so any collective that this needs runs in the same order
    on each.
    """
    gradient = parameter.grad
    if (
        isinstance(gradient, DTensor)
        and isinstance(parameter, DTensor)
        and gradient.placements != parameter.placements
    ):
        with torch.no_grad():
            parameter.grad = gradient.redistribute(placements=parameter.placements)


def may_change_after_hooks(trainer: Any) -> bool:
    """True if a gradient may not be final when autograd has accumulated it, so that none may be sent during the backward.

    torch's DDP, which torchtitan 0.2 uses for plain data parallelism, averages within the group at the end of the
    backward. A user's own ``forward_backward_step`` may do anything after it.
    """
    owners = [kind.__module__ for kind in type(trainer).__mro__ if "forward_backward_step" in vars(kind)]
    foreign = not all(owner.startswith(("torchtitan.train", "torchft_plus.")) for owner in owners)
    return foreign or any(isinstance(part, DDP) for part in trainer.model_parts)
