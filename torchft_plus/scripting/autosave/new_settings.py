"""Gives a job that has resumed the optimizer settings of its script, in place of the saved ones."""

from __future__ import annotations

import warnings
from collections.abc import Collection
from typing import Any

import torch
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.start import fixed_settings
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.scripting.watch.scheduler_state import children_of

_OF_SCHEDULES = {"lr", "initial_lr", "max_lr", "min_lr", "max_momentum", "base_momentum"}
"""The keys that torch's schedulers keep in a parameter group."""


def apply_built(state: StateRegistry, names: Collection[str]) -> None:
    """Restore these ``fixed_settings.built_values``, and advance the script's schedules to the loaded position.

    Other options keep their loaded values, because some optimizers keep running values among them.

    Raises:
        SettingsError: a schedule ends before that position.
    """
    keys = {name.partition(" ")[0] for name in names}
    schedulers = fixed_settings.schedulers_in(state)
    # A plateau's rate follows past metrics, so it cannot be computed again.
    schedules = [one for one in schedulers if not isinstance(one, ReduceLROnPlateau)]
    nested = [child for one in schedules for child in children_of(one)]
    positions = {one: _position(one) for one in schedules if one not in nested}
    scheduled = {id(group) for one in schedules for group in one.optimizer.param_groups}
    for optimizer in state.optimizers():
        for group, built in zip(optimizer.param_groups, fixed_settings.as_built(optimizer), strict=False):
            _restore(group, built, keys | _OF_SCHEDULES if id(group) in scheduled else keys)
    for scheduler in schedulers:
        (built,) = fixed_settings.as_built(scheduler)
        _restore(vars(scheduler), built, built.keys() if scheduler in schedules else keys)
    for scheduler, position in positions.items():
        _advance(scheduler, position)


def _restore(values: dict[str, Any], built: dict[str, Any], keys: Collection[str]) -> None:
    for key in built.keys() & keys:
        if isinstance(values.get(key), torch.Tensor):  # A captured graph may hold it.
            values[key].copy_(torch.as_tensor(built[key]))
        else:
            values[key] = built[key]


def _position(scheduler: LRScheduler) -> int:
    """``ChainedScheduler`` leaves the counting to its parts."""
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    return max(map(_position, children_of(scheduler)), default=0)


def _advance(scheduler: LRScheduler, position: int) -> None:
    """Many schedules derive each rate from the one before, so every step is taken."""
    with warnings.catch_warnings(action="ignore"):  # torch expects an update between two steps.
        try:
            for _ in range(position - _position(scheduler)):
                scheduler.step()
        except ValueError as error:
            raise SettingsError(
                f"{type(scheduler).__name__} cannot reach the autosave's position {position} ({error}): make the"
                " schedule longer"
            ) from error
