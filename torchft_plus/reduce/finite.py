"""Looks for infinities and NaNs in gradients and measures them, with one wait for each device."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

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
    numbers = _read([*found, *[value for value, _ in norms]])
    norm = math.hypot(
        *[number * factor for number, (_, factor) in zip(numbers[len(found) :], norms, strict=True)]
    )
    return all(map(math.isfinite, numbers[: len(found)])), math.inf if math.isnan(norm) else norm


def _read(values: Iterable[torch.Tensor]) -> list[float]:
    numbers: list[float] = []
    places: dict[torch.device, dict[int, torch.Tensor]] = {}
    for place, value in enumerate(values):
        numbers.append(value.item() if value.is_cpu else 0.0)
        if not value.is_cpu:
            places.setdefault(value.device, {})[place] = value
    for there in places.values():
        copied: list[float] = torch.stack(list(there.values())).tolist()  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
        for place, number in zip(there, copied, strict=True):
            numbers[place] = number
    return numbers


def _stride(tensor: torch.Tensor, sample: bool) -> int:
    return tensor.numel() // SAMPLE_SIZE | 1 if sample and tensor.numel() > 2 * SAMPLE_SIZE else 1


def _every(tensor: torch.Tensor, stride: int) -> torch.Tensor:
    tensor = tensor.detach() if tensor.requires_grad else tensor
    return tensor.reshape(-1)[::stride] if stride > 1 else tensor
