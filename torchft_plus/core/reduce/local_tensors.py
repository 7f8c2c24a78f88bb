"""Helpers for this rank's local shard of a tensor, and for building gradients from local shards."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import compress
from operator import attrgetter, eq
from typing import Any

import torch
from torch.distributed.tensor import DTensor
from torch.nn import Parameter

from torchft_plus.core.reduce.layout import TensorSpec
from torchft_plus.core.state.model.composite import local_of

REDUCIBLE = frozenset({torch.float16, torch.bfloat16, torch.float32, torch.float64})
_DENSE = {torch.strided}
_layout_of = attrgetter("layout")
_shape_of = attrgetter("shape")
_kind_of = attrgetter("device", "dtype")
gradient_of = attrgetter("grad")
local_part = local_of


def masks_by_kind(tensors: Sequence[torch.Tensor]) -> list[list[bool]]:
    """Return for each pair of device and dtype which tensors have it. A batched call on a mixed list launches a kernel for each."""
    kinds = list(map(_kind_of, tensors))
    return [list(map(kind.__eq__, kinds)) for kind in dict.fromkeys(kinds)]


def by_kind(tensors: Sequence[torch.Tensor]) -> list[list[torch.Tensor]]:
    """Return the tensors that are not empty, grouped by device and dtype."""
    filled = list(filter(torch.numel, tensors))
    return [list(compress(filled, is_alike)) for is_alike in masks_by_kind(filled)]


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
    expected = local_part(parameter).shape
    if gradient.shape != expected:
        raise ValueError(
            f"the gradient of {name} has the local shape {tuple(gradient.shape)}, but its parameter has {tuple(expected)}: "
            "redistribute it to the parameter's placements"
        )
    return gradient


class GradientList:
    """Reads the gradients of several parameters, and checks them together, without a Python call for each.

    Args:
        named: the parameters, with their names.
        shapes: the local shape that each gradient must have.
    """

    def __init__(self, named: Sequence[tuple[str, Parameter]], shapes: Sequence[tuple[int, ...]]) -> None:
        self.named = named
        self._parameters = [parameter for _, parameter in named]
        self._shapes = list(shapes)
        self._fitted = False

    def any(self) -> bool:
        """Return whether any of the parameters has a gradient."""
        return bool([True for parameter in self._parameters if parameter.grad is not None])

    def all(self) -> bool:
        """Return whether every parameter has a gradient."""
        return not [True for parameter in self._parameters if parameter.grad is None]

    def read(self, again: bool = False) -> list[torch.Tensor | None]:
        """Return the local part of each gradient, or None for a parameter that has none.

        Args:
            again: the gradients were checked earlier in this step. Plain ones are then not checked again, because torch
                refuses to assign one of another shape.

        Raises:
            ValueError: a gradient is not dense, or has the wrong local shape.
        """
        gradients: list[Any] = [parameter.grad for parameter in self._parameters]
        present = gradients
        shapes = self._shapes
        are_plain = set(map(type, gradients)) == {torch.Tensor}
        if are_plain and again and self._fitted:
            return gradients
        if not are_plain:
            gradients = [
                gradient._local_tensor if isinstance(gradient, DTensor) else gradient  # pyright: ignore[reportPrivateUsage]
                for gradient in gradients
            ]
            present = [gradient for gradient in gradients if gradient is not None]
            shapes = [
                shape for shape, gradient in zip(shapes, gradients, strict=True) if gradient is not None
            ]
        if set(map(_layout_of, present)) <= _DENSE and all(map(eq, map(_shape_of, present), shapes)):
            self._fitted = True
            return gradients
        self._fitted = False
        return [_with_shape(*named, shape) for named, shape in zip(self.named, self._shapes, strict=True)]


def _with_shape(name: str, parameter: Parameter, shape: tuple[int, ...]) -> torch.Tensor | None:
    gradient = local_gradient(name, parameter)
    if gradient is None or gradient.shape == shape:
        return gradient
    if gradient.numel() == math.prod(shape) and gradient.is_contiguous():
        return gradient.view(shape)
    raise ValueError(
        f"parameter {name} had the local shape {shape} when the model was wrapped, and has {tuple(gradient.shape)} now: "
        "resize it before the model is wrapped"
    )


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
