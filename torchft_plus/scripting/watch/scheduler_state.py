"""The state of a learning-rate scheduler."""

from __future__ import annotations

from typing import Any

import torch
from packaging.version import Version
from torch.optim.lr_scheduler import LRScheduler

from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.values import encode


def children_of(scheduler: LRScheduler) -> list[LRScheduler]:
    """Return the schedulers nested in ``scheduler`` (as in ``SequentialLR``), whose state is part of its own."""
    parts: list[Any] = []
    for value in vars(scheduler).values():
        parts += value if isinstance(value, list | tuple) else [value]
    return [part for part in parts if issubclass(type(part), LRScheduler)]


def refuse_what_is_not_plain(scheduler: LRScheduler) -> None:
    """Raise StateError if the state of ``scheduler`` cannot be sent to a joiner."""
    kind = type(scheduler).__name__
    for key, value in scheduler.state_dict().items():
        try:
            encode(value, f"{key!r} of the scheduler {kind}")
        except StateError as error:
            raise StateError(
                f"the learning-rate schedule of a restarted group would be wrong, since {error}; or register this "
                'scheduler with your own getter and setter: manager.state.register_values("scheduler", get, set)'
            ) from error


def refuse_aliased_rate(scheduler: LRScheduler) -> None:
    """Raise StateError if torch 2.9's ``SequentialLR`` has made one tensor of the current and the initial learning rate.

    Each step then overwrites the schedule's base rates, but not those of a joiner, which are copies.
    """
    if Version(torch.__version__).release >= (2, 10):
        return
    for group in getattr(getattr(scheduler, "optimizer", None), "param_groups", ()):
        if isinstance(rate := group.get("lr"), torch.Tensor) and rate is group.get("initial_lr"):
            raise StateError(
                f"SequentialLR of torch {torch.__version__} overwrites its initial learning rate if lr is a tensor, so"
                " a restarted group would follow another schedule: pass lr as a float, or use torch 2.10 or newer"
            )
