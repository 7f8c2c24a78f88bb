"""Prepares the gradients of torchtitan's models for reduction across groups."""

from __future__ import annotations

import torch
from torch.distributed.tensor import DTensor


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
