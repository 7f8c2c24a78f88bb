"""Helpers for this rank's local shard of a tensor, and for building gradients from local shards."""

from __future__ import annotations

from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.nn import Parameter

from torchft_plus.reduce.layout import TensorSpec

REDUCIBLE = frozenset({torch.float16, torch.bfloat16, torch.float32, torch.float64})


def local_part(tensor: torch.Tensor) -> torch.Tensor:
    """Return the local shard of a DTensor, or else the tensor itself. Involves no collective and no autograd."""
    return tensor._local_tensor if isinstance(tensor, DTensor) else tensor  # pyright: ignore[reportPrivateUsage]


def gradient_entry(name: str, parameter: Parameter) -> TensorSpec:
    """Describe the gradient that is sent for ``parameter``: its local shape and its gradient dtype.

    Raises:
        ValueError: that dtype cannot be averaged.
    """
    local = local_part(parameter.detach())
    dtype = _gradient_dtype(parameter)
    if dtype not in REDUCIBLE:
        raise ValueError(f"parameter {name} has gradients of {dtype}, which cannot be averaged: freeze it")
    return TensorSpec(name, tuple(local.shape), dtype, local.device.type)


def may_be_averaged(parameter: Parameter) -> bool:
    """Return whether the parameter's gradient dtype can be averaged."""
    return _gradient_dtype(parameter) in REDUCIBLE


def _gradient_dtype(parameter: Parameter) -> torch.dtype:
    declared: Any = getattr(parameter, "grad_dtype", None)
    return parameter.dtype if declared is None else declared


def local_gradient(name: str, parameter: Parameter) -> torch.Tensor | None:
    """Return the local part of ``parameter.grad``, or None if there is no gradient.

    Raises:
        ValueError: the gradient is not dense, or its local shape differs from the parameter's.
    """
    if parameter.grad is None:
        return None
    gradient = local_part(parameter.grad)
    if gradient.layout != torch.strided:
        raise ValueError(f"the gradient of {name} is {gradient.layout}: use dense gradients (sparse=False)")
    expected = local_part(parameter.detach()).shape
    if gradient.shape != expected:
        raise ValueError(
            f"the gradient of {name} has the local shape {tuple(gradient.shape)}, but its parameter has {tuple(expected)}: "
            "redistribute it to the parameter's placements"
        )
    return gradient


def set_gradient(parameter: Parameter, local: torch.Tensor) -> None:
    """Give ``parameter`` a gradient whose local part is ``local``."""
    if not isinstance(parameter, DTensor):
        parameter.grad = local
        return
    parameter.grad = DTensor.from_local(
        local,
        parameter.device_mesh,
        parameter.placements,
        run_check=False,
        shape=parameter.shape,
        stride=parameter.stride(),
    )
