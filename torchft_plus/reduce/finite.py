"""Looks for infinities and NaNs without a temporary of the tensor's size, and without waiting for its device."""

from __future__ import annotations

import math
from collections.abc import Iterable

import torch

SAMPLE_SIZE = 4096


def extremes(tensor: torch.Tensor, sample: bool) -> tuple[torch.Tensor, ...]:
    """Return the minimum and the maximum, which are finite only if all examined values are.

    Args:
        tensor: a floating-point tensor of any shape.
        sample: examine only a few thousand evenly spaced values. A non-finite loss or activation corrupts whole
            tensors, and a full pass over all gradients takes 4 % of a step on a CPU.
    """
    if sample and tensor.numel() > 2 * SAMPLE_SIZE:
        tensor = tensor.reshape(-1)[:: tensor.numel() // SAMPLE_SIZE | 1]
    return tuple(torch.aminmax(tensor.detach())) if tensor.numel() else ()


def are_finite(values: Iterable[torch.Tensor]) -> bool:
    """Return whether the results of ``extremes`` are all finite. Synchronises once with each of their devices."""
    by_device: dict[torch.device, list[torch.Tensor]] = {}
    for value in values:
        by_device.setdefault(value.device, []).append(value)
    on_host = by_device.pop(torch.device("cpu"), [])
    return all(math.isfinite(value.item()) for value in on_host) and all(
        torch.stack(there).isfinite().all().item() for there in by_device.values()
    )
