"""Undoes changes to an object that has ``state_dict`` and ``load_state_dict``."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import numpy as np
import torch
from torch.distributed.tensor import DTensor
from torch.utils import _pytree as pytree

from torchft_plus.core.reduce.local_tensors import local_part


def snapshot(owner: Any) -> Callable[[], None]:
    """Copy the state of ``owner`` to the host. Return a function that loads it again if it has changed."""
    leaves, shape = pytree.tree_flatten(owner.state_dict())
    kept, devices = [_copy(leaf) for leaf in leaves], [getattr(leaf, "device", None) for leaf in leaves]

    def restore() -> None:
        now, shape_now = pytree.tree_flatten(owner.state_dict())
        if shape_now != shape or not all(map(_equal, now, kept)):
            owner.load_state_dict(pytree.tree_unflatten(map(_copy, kept, devices), shape))

    return restore


def _copy(value: Any, device: Any = "cpu") -> Any:
    if isinstance(value, DTensor):
        return value.detach().clone()
    return value.detach().to(device, copy=True) if isinstance(value, torch.Tensor) else copy.deepcopy(value)


def _equal(now: Any, kept: Any) -> bool:
    if isinstance(now, torch.Tensor) and isinstance(kept, torch.Tensor):
        return torch.equal(local_part(now).to(kept.device), local_part(kept))
    return type(now) is type(kept) and np.array_equal(now, kept)
