"""Looks for infinities and NaNs in gradients and measures them, with one wait for each device."""

from __future__ import annotations

import math
from collections.abc import Sequence
from itertools import chain

import torch

SAMPLE_SIZE = 4096


def extremes(tensor: torch.Tensor, sample: bool) -> tuple[torch.Tensor, ...]:
    """Return the minimum and the maximum, which are finite only if all examined values are.

    Args:
        tensor: a floating-point tensor of any shape.
        sample: examine only a few thousand evenly spaced values. A non-finite loss or activation corrupts whole
            tensors, and a full pass over all gradients takes 4 % of a step on a CPU.
    """
    return tuple(torch.aminmax(_every(tensor, _stride(tensor, sample)))) if tensor.numel() else ()


def norm_of(tensor: torch.Tensor, sample: bool) -> tuple[torch.Tensor, float]:
    """Return a scalar on the tensor's device and a factor, whose product is the norm of ``tensor``.

    With ``sample``, the norm of a large tensor on a CPU is estimated from the values that ``extremes`` samples.
    """
    stride = _stride(tensor, sample and tensor.is_cpu)
    wide = torch.float32 if tensor.dtype == torch.float16 else None  # The norm may exceed float16's range.
    return torch.linalg.vector_norm(_every(tensor, stride), dtype=wide), math.sqrt(stride)  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]


def examine(found: Sequence[torch.Tensor], norms: Sequence[tuple[torch.Tensor, float]]) -> tuple[bool, float]:
    """Return whether the results of ``extremes`` are all finite, and the norm that those of ``norm_of`` add up to.

    Synchronises once with each of their devices. A norm that is NaN becomes infinite.
    """
    finite, norm, _ = examine_and_read(found, norms, ())
    return finite, norm


def examine_and_read(
    found: Sequence[torch.Tensor], norms: Sequence[tuple[torch.Tensor, float]], others: Sequence[torch.Tensor]
) -> tuple[bool, float, list[float]]:
    """Like ``examine``, and also return the values of the scalars ``others`` without a further wait."""
    numbers = iter(read_scalars([*found, *[value for value, _ in norms], *others]))
    bounds = [next(numbers) for _ in found]
    norm = math.hypot(*[next(numbers) * factor for _, factor in norms])
    if math.isnan(norm):
        norm = math.inf
    return all(map(math.isfinite, bounds)), norm, list(numbers)


def read_scalars(values: Sequence[torch.Tensor]) -> list[float]:
    """Return the values of tensors without dimensions, with one wait for each accelerator."""
    numbers = [float(value.item()) if value.is_cpu else 0.0 for value in values]
    places: dict[torch.device, dict[torch.dtype, list[int]]] = {}
    for place, value in enumerate(values):
        if not value.is_cpu:
            places.setdefault(value.device, {}).setdefault(value.dtype, []).append(place)
    for by_dtype in places.values():
        # A stack of mixed dtypes would launch a kernel for each tensor, and may round.
        stacks = [torch.stack([values[place] for place in some]) for some in by_dtype.values()]
        joined = stacks[0] if len(stacks) == 1 else torch.cat([_widened(stack) for stack in stacks])
        copied: list[float] = joined.tolist()  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
        for place, number in zip(chain(*by_dtype.values()), copied, strict=True):
            numbers[place] = float(number)
    return numbers


def _widened(values: torch.Tensor) -> torch.Tensor:
    return values.double() if values.is_cuda else values.float()  # Not every accelerator has float64.


def _stride(tensor: torch.Tensor, sample: bool) -> int:
    """Return the distance between the examined values, which is odd."""
    if sample and tensor.numel() > 2 * SAMPLE_SIZE:
        return (tensor.numel() // SAMPLE_SIZE) | 1
    return 1


def _every(tensor: torch.Tensor, stride: int) -> torch.Tensor:
    tensor = tensor.detach() if tensor.requires_grad else tensor
    return tensor.reshape(-1)[::stride] if stride > 1 else tensor
