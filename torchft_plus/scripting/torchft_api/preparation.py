"""One call that wraps or registers the objects of a training script."""

from __future__ import annotations

import inspect
from collections.abc import Iterable
from typing import Any

import torch
from torch import nn
from torch.optim.lr_scheduler import LRScheduler
from torch.utils.data import DataLoader

from torchft_plus.core.config.batch import BatchMode
from torchft_plus.scripting.loaders.epoch_loader import EpochDataLoader
from torchft_plus.scripting.loaders.step_loader import StepLoader
from torchft_plus.scripting.torchft_api.ddp import DistributedDataParallel
from torchft_plus.scripting.torchft_api.manager import Manager
from torchft_plus.scripting.torchft_api.optim import Optimizer


def prepare(
    manager: Manager,
    *objects: Any,
    batch: BatchMode | None = None,
    virtual_groups: int | None = None,
    accumulate: int = 1,
    rank_local: Iterable[nn.Module | torch.Tensor] | None = None,
    **options: Any,
) -> Any:
    """Make a script's objects fault tolerant, and return them in the same order. One object is returned bare.

    A model becomes a ``DistributedDataParallel``, an optimizer an ``Optimizer``, and a training ``DataLoader`` or a
    function or class ``(rank, world_size) -> loader`` a ``StepLoader``. A learning-rate scheduler, or any other object
    with ``state_dict`` and ``load_state_dict``, such as a ``GradScaler``, is registered as plain values and returned
    unchanged.

    Example::

        model, optimizer, loader, scheduler = prepare(manager, model, optimizer, loader, scheduler, rank_local=[])

    Args:
        manager: this rank's Manager, before its first step.
        objects: what training changes or consumes. Do not pass an evaluation loader or a frozen model.
        batch: "constant", "wait" or "elastic": whether the batches of a group that is down are computed by the others,
            waited for, or skipped. Default: the run file's ``fault_tolerance.batch``, else "constant" for a loop over
            ``loader.steps()`` and "wait" for a flat loop.
        virtual_groups: under "constant", the number of groups of the DDP job that the run equals.
        accumulate: batches of each virtual rank in a step.
        rank_local: the modules and tensors that differ between the ranks of a group on purpose, or ``[]`` if there are
            none. See ``Manager.set_rank_local``. By default the layout is detected.
        options: further arguments of ``StepLoader``, such as ``seed``, ``split_turns``, ``active_groups`` and ``audit_every``.

    Raises:
        TypeError: an object is none of these, or there are settings for a loader but no loader.
    """
    if rank_local is not None:
        manager.set_rank_local(rank_local)
    named = {"batch": batch, "virtual_groups": virtual_groups, **options}
    options = {name: value for name, value in named.items() if value is not None}
    if options and not any(isinstance(item, DataLoader) or _is_function(item) for item in objects):
        raise TypeError(
            f"prepare() got {next(iter(options))}= but no loader: pass the DataLoader, or a function "
            "(rank, world_size) -> loader, in the same call"
        )
    prepared = [_prepare(manager, item, accumulate, options) for item in objects]
    return prepared[0] if len(prepared) == 1 else tuple(prepared)


def _prepare(manager: Manager, thing: Any, accumulate: int, options: dict[str, Any]) -> Any:
    if isinstance(thing, DistributedDataParallel | Optimizer | StepLoader):
        return thing
    if isinstance(thing, LRScheduler):
        manager.script_state.adopt_scheduler(thing)
        return thing
    if isinstance(thing, nn.Module):
        return DistributedDataParallel(manager, thing)
    if isinstance(thing, torch.optim.Optimizer):
        return Optimizer(manager, thing)
    if isinstance(thing, type) and _has_state_in_instances(thing) and not hasattr(thing, "__iter__"):
        raise TypeError(
            f"prepare() got the class {thing.__name__}, which has a state_dict() but no __iter__(): pass an instance "
            "to register its state, or give it __iter__() if it is a loader"
        )
    if isinstance(thing, DataLoader) or _is_function(thing):
        name = manager.script_state.unused_name("data")
        if isinstance(thing, DataLoader) and not options:
            return EpochDataLoader.from_loader(manager, thing, accumulate=accumulate, name=name)
        named: dict[str, Any] = {"name": name, **options}
        return StepLoader(manager, thing, accumulate=accumulate, **named)
    if hasattr(thing, "state_dict") and hasattr(thing, "load_state_dict"):
        name = manager.script_state.unused_name(type(thing).__name__)
        manager.state.register_values(name, thing.state_dict, thing.load_state_dict)
        return thing
    raise TypeError(
        f"prepare() cannot handle a {type(thing).__name__}: pass modules, optimizers, DataLoaders, functions "
        "(rank, world_size) -> loader, or objects with state_dict() and load_state_dict()"
    )


def _is_function(thing: Any) -> bool:
    """Return whether ``thing`` builds a loader. A callable with a state of its own, such as a loss scaler, does not."""
    return callable(thing) and (not hasattr(thing, "state_dict") or _has_state_in_instances(thing))


def _has_state_in_instances(thing: Any) -> bool:
    """Return whether ``state_dict`` still lacks its ``self``: ``thing`` is a class, or a decorator's wrapper of one."""
    method = getattr(thing, "state_dict", None)
    if not inspect.isfunction(method):
        return False
    try:
        inspect.signature(method).bind()
    except TypeError:
        return True
    return False
