"""Copies a batch that is held while another is read, because a loader may fill the same memory for every batch."""

from __future__ import annotations

import copy
import dataclasses
from collections import UserDict
from typing import Any

import numpy as np
import torch
from torch.utils.data import DataLoader, default_collate

from torchft_plus.core.process.object_graph import FrozenDict

_MAX_DEPTH = 8
_ARRAYS = (torch.Tensor, np.ndarray)
_SCALARS = {bool, int, float, str, bytes, type(None)}


def may_reuse_memory(loader: Any) -> bool:
    """Return False if the batches of ``loader`` are known to be new: they come from a worker, or torch stacks them."""
    if getattr(type(loader), "__iter__", None) is not DataLoader.__iter__:
        return True
    return not loader.num_workers and loader.collate_fn is not default_collate


def held(batch: Any, depth: int = 0) -> Any:
    """Return ``batch`` with copies of its tensors, arrays and containers. Other objects stay the script's own."""
    kind: Any = type(batch)
    if issubclass(kind, torch.Tensor):
        if torch.cuda.is_initialized() and batch.layout == torch.strided and batch.is_pinned():
            return torch.empty_like(batch, pin_memory=True).copy_(batch)
        return (
            batch.detach().clone().requires_grad_()
            if batch.requires_grad and batch.is_leaf
            else batch.clone()
        )
    if kind in _SCALARS or depth == _MAX_DEPTH:
        return batch
    if issubclass(kind, np.ndarray | bytearray):
        return copy.copy(batch)
    if kind in (list, tuple):
        return kind([item if type(item) in _SCALARS else held(item, depth + 1) for item in batch])
    if issubclass(kind, tuple) and hasattr(kind, "_make"):
        return batch._make(held(item, depth + 1) for item in batch)
    if kind is FrozenDict:
        return kind({key: held(item, depth + 1) for key, item in batch.items()})
    if issubclass(kind, dict | UserDict):
        result = copy.copy(batch)
        for key, item in batch.items():
            result[key] = held(item, depth + 1)
        return result
    return _with_held_attributes(batch, depth)


def _with_held_attributes(batch: Any, depth: int) -> Any:
    if dataclasses.is_dataclass(type(batch)):
        names = [field.name for field in dataclasses.fields(batch) if hasattr(batch, field.name)]
    else:
        names = [name for name, item in getattr(batch, "__dict__", {}).items() if isinstance(item, _ARRAYS)]
    if not names or callable(batch):
        return batch
    result = copy.copy(batch)
    for name in names:
        object.__setattr__(result, name, held(getattr(batch, name), depth + 1))
    return result
