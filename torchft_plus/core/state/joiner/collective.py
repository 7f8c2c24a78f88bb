"""Decides whether a rank may replay an optimizer step without the other ranks of its group."""

# torch has no public way to list the hooks of an optimizer:
# pyright: reportPrivateUsage=false

from __future__ import annotations

import inspect
import itertools
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import optim
from torch.distributed.tensor import DTensor
from torch.optim import Optimizer

_ELEMENTWISE = (
    optim.ASGD,
    optim.Adadelta,
    optim.Adagrad,
    optim.Adam,
    optim.AdamW,
    optim.Adamax,
    optim.NAdam,
    optim.RAdam,
    optim.RMSprop,
    optim.Rprop,
    optim.SGD,
)


@dataclass(frozen=True, slots=True)
class CheckedContainer:
    """The step of a container of optimizers whose owner sets ``steps_are_collective`` for its code and all hooks."""

    step: Callable[[], Any]


def may_be_collective(optimizers: Sequence[Optimizer], container: object = None) -> bool:
    """Return False only if this step, with the present gradients, is known to communicate with no other rank.

    Ranks need not agree: each rank that takes part in a collective finds its own step in doubt.
    """
    if not optimizers or not dist.is_initialized() or dist.get_world_size() == 1:
        return False
    if container is not None and not isinstance(container, CheckedContainer):
        return True
    base = sys.modules[Optimizer.__module__]
    if base._global_optimizer_pre_hooks or base._global_optimizer_post_hooks:
        return True
    hooked = any(
        optimizer._optimizer_step_pre_hooks or optimizer._optimizer_step_post_hooks
        for optimizer in optimizers
    )
    if hooked and container is None:  # The owner of a ``CheckedContainer`` answers for the hooks.
        return True
    return not all(map(_is_local, optimizers))


def _is_local(optimizer: Any) -> bool:
    """Return whether ``optimizer`` runs torch's own step, and that step needs no other rank."""
    kind = _stepping_class(type(optimizer))
    # A scheduler wraps the instance's step to count calls. Any other replacement is unknown code.
    step = vars(optimizer).get("step")
    stock_step = step is None or (
        getattr(step, "__globals__", None) is vars(optim.lr_scheduler)
        and step.__wrapped__ is type(optimizer).step
    )
    if not stock_step or not kind.__module__.startswith("torch.optim"):
        return False
    stepped = [
        tensor for group in optimizer.param_groups for tensor in group["params"] if tensor.grad is not None
    ]
    return all(_steps_locally(parameter, kind in _ELEMENTWISE) for parameter in stepped)


def _stepping_class(kind: type) -> type:
    """Skip subclasses that replace nothing but the constructor, such as torchtitan's configurable AdamW."""
    for subclass, base in itertools.pairwise(kind.__mro__):
        # torch stores a wrapper of the inherited ``step`` in each class that is instantiated.
        replaced = (
            name
            for name, member in vars(subclass).items()
            if name != "__init__"
            and inspect.isfunction(member)
            and hasattr(base, name)
            and inspect.unwrap(member) is not inspect.unwrap(getattr(base, name))
        )
        if subclass.__module__.startswith("torch.optim") or any(replaced):
            return subclass
    return kind


def _steps_locally(parameter: torch.Tensor, elementwise: bool) -> bool:
    if not isinstance(parameter, DTensor):
        return True
    # A gradient that is placed differently, such as a partial sum, is redistributed by the first operation on it.
    gradient = parameter.grad
    return elementwise and isinstance(gradient, DTensor) and gradient.placements == parameter.placements
