"""A loop's checked state as plain numbers, which a script records after each iteration."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import nn
from torch.distributed.tensor import DTensor

from fuzz.unusual import Split

LOCAL = ("recent", "scratch")
"""Buffers that are each group's own."""

Picture = dict[str, list[float]]


def picture(
    nets: nn.ModuleList, optimizers: Sequence[torch.optim.Optimizer], average: nn.Module | None, scaler: Any
) -> Picture:
    """Exact values in float64, by part: parameters, buffers, optimizer state, options, average, scale."""
    # Not by nets.state_dict(): FSDP2 would reshard, and hide weights that are stale.
    parts: Picture = {
        "parameters": _numbers(list(nets.parameters())),
        "buffers": _numbers(
            {name: buffer for name, buffer in nets.named_buffers() if name.rpartition(".")[2] not in LOCAL}
        ),
        "counters": [getattr(net, "ticks", 0) for net in nets],
        "state": [],
        "options": [],
    }
    for optimizer in optimizers:
        for group in optimizer.param_groups:
            for parameter in group["params"]:
                parts["state"] += _numbers(optimizer.state.get(parameter))
            parts["options"] += _options(group)
    if average is not None:
        kept = {
            name: value
            for name, value in average.state_dict().items()
            if name.rpartition(".")[2] not in LOCAL
        }
        parts["average"] = _numbers(kept)
    if scaler is not None:
        parts["scale"] = [float(scaler.get_scale())]
    return parts


def _numbers(value: Any) -> list[float]:
    """All numbers in ``value``. A DTensor is gathered, so all ranks must call this together."""
    if value is None or isinstance(value, torch.Generator):
        return []
    if isinstance(value, Mapping):
        value = [value[key] for key in sorted(value)]
    if isinstance(value, list | tuple | deque):
        return [number for item in value for number in _numbers(item)]
    if isinstance(value, Split):
        value = value.joined()
    if isinstance(value, DTensor):
        value = value.detach().full_tensor()
    return torch.as_tensor(value).detach().to(torch.float64).reshape(-1).tolist()


def _options(group: dict[str, Any]) -> list[float]:
    """Learning rate, momentum, betas, weight decay: every option that is a number."""
    found: list[float] = []
    for key in sorted(group):
        if key in ("params", "initial_lr", "max_lr", "min_lr", "max_momentum", "base_momentum", "swa_lr"):
            continue
        option = group[key]
        for value in option if isinstance(option, tuple | list) else (option,):
            if isinstance(value, torch.Tensor | float | int) and not isinstance(value, bool):
                found.append(float(value))
    return found
