"""Keeps the learning-rate schedule of an inner optimizer in step with the run when a group returns.

A returning group skips inner steps, so its schedulers cannot keep up by themselves as they do in ordinary training. It
gets their state from its donor, as of a sync. Every sync also carries the other groups' positions in the schedule, and the
group steps its schedulers up to them. It does so when it takes over the state, and again after its first window, which
may be short. A group that was never away is left alone.
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler, ReduceLROnPlateau

from torchft_plus.manager.training.outcome import StepOutcome
from torchft_plus.state.model.registry import StateRegistry
from torchft_plus.state.model.schedulers import children_of

_SCALAR = "torchft_plus.inner_schedule."


class InnerSchedule:
    """The schedulers of one inner optimizer. All methods are for the training thread.

    Args:
        optimizer: the inner optimizer.
        state: where the schedule is registered. It is left out of the digest, because groups may differ in it.
    """

    def __init__(self, optimizer: Optimizer, state: StateRegistry) -> None:
        self._optimizer = optimizer
        self.schedulers: list[LRScheduler] = []
        self._saved: dict[str, Any] = {"states": [], "options": []}
        """The schedulers' states and the optimizer's options at a sync, at or before ``_targets``."""
        self._targets: list[int] = []
        """The run's positions during the last inner step before the last sync."""
        self._strides: list[int] = []
        """How far the script moves each scheduler between two inner steps."""
        self._previous: list[int] = []
        self._returning = False
        state.register_values("inner_schedule", self._get, self._set, shared=False)

    def follow(self, schedulers: Sequence[LRScheduler]) -> None:
        """Follow these schedulers. Call it before the first inner step."""
        self.schedulers = list(schedulers)
        if self._returning and len(self._targets) == len(schedulers):
            self.take_over(in_step=False)
        else:
            self._strides = [0] * len(schedulers)
            self._save()

    def inner_step_done(self) -> None:
        """The inner optimizer has stepped, and the script has not yet stepped the schedulers."""
        positions = self._positions()
        if len(self._previous) == len(positions):
            self._strides = [now - before for now, before in zip(positions, self._previous, strict=True)]
        self._previous = positions

    def scalars(self) -> dict[str, float]:
        """Return this rank's positions, for a sync to sum up. A group whose own may be wrong sends none."""
        if self._returning or not self.schedulers:
            return {}
        scalars = {f"{_SCALAR}ranks": 1.0}
        for index, (position, stride) in enumerate(zip(self._positions(), self._strides, strict=True)):
            scalars |= {
                f"{_SCALAR}position{index}": float(position),
                f"{_SCALAR}stride{index}": float(stride),
            }
        return scalars

    def committed(self, outcome: StepOutcome) -> None:
        """A sync was committed, possibly while this group is catching up."""
        if ranks := outcome.scalars.get(f"{_SCALAR}ranks"):
            count = sum(name.startswith(f"{_SCALAR}position") for name in outcome.scalars)
            self._targets, strides = (
                [round(outcome.scalars[f"{_SCALAR}{kind}{index}"] / ranks) for index in range(count)]
                for kind in ("position", "stride")
            )
            if outcome.catching_up or self._returning:
                self._strides = strides
        if outcome.catching_up:
            return
        if self._returning and ranks:
            self._move_to(self._targets)
        self._returning = self._returning and not outcome.applied
        self._save()

    def take_over(self, in_step: bool) -> None:
        """This group has taken over the others' state: continue the schedule from the last sync.

        Args:
            in_step: an inner step is just ending, so the script will step the schedulers before the next one.
        """
        self._returning = True
        self._restore()
        ahead = [0] * len(self._strides) if in_step else self._strides
        self._move_to([target + steps for target, steps in zip(self._targets, ahead, strict=True)])
        self._previous = self._previous if in_step else []

    def _move_to(self, targets: Sequence[int]) -> None:
        """Step the schedulers up to ``targets``. They cannot step back, so that starts from the saved state."""
        if len(targets) != len(self.schedulers):  # One side has not made its schedulers yet.
            return
        if any(position > target for position, target in zip(self._positions(), targets, strict=True)):
            self._restore()
        missing = [target - position for position, target in zip(self._positions(), targets, strict=True)]
        for done in range(max(missing, default=0)):
            for scheduler, steps in zip(self.schedulers, missing, strict=True):
                if done < steps:
                    vars(scheduler.optimizer)["_opt_called"] = (
                        True  # Or torch warns about the order of calls.
                    )
                    scheduler.step()
        self._previous = self._positions()

    def _positions(self) -> list[int]:
        return [_position(scheduler) for scheduler in self.schedulers]

    def _save(self) -> None:
        groups = self._optimizer.param_groups if self.schedulers else []
        self._saved = {
            "states": [copy.deepcopy(scheduler.state_dict()) for scheduler in self.schedulers],
            "options": [_numeric_options(group) for group in groups],
        }
        self._targets = self._positions()

    def _restore(self) -> None:
        if len(self._saved["states"]) != len(self.schedulers):
            return
        for scheduler, state in zip(self.schedulers, self._saved["states"], strict=True):
            scheduler.load_state_dict(copy.deepcopy(state))
        for group, options in zip(self._optimizer.param_groups, self._saved["options"], strict=False):
            for name, value in options.items():
                if isinstance(group.get(name), torch.Tensor):
                    group[name].fill_(value)
                else:
                    group[name] = value

    def _get(self) -> dict[str, Any]:
        return {"saved": self._saved, "targets": self._targets, "strides": self._strides}

    def _set(self, values: dict[str, Any]) -> None:
        self._saved, self._targets, self._strides = values["saved"], values["targets"], values["strides"]


def _position(scheduler: LRScheduler) -> int:
    """Return how often ``scheduler`` has stepped, or 0 if only the script can step it, because it needs a metric."""
    if isinstance(scheduler, ReduceLROnPlateau):
        return 0
    if hasattr(scheduler, "last_epoch"):
        return int(scheduler.last_epoch)
    return max(map(_position, children_of(scheduler)), default=0)


def _numeric_options(group: dict[str, Any]) -> dict[str, Any]:
    """Return the options that a scheduler may set: rates, momentum, betas."""
    options: dict[str, Any] = {}
    for name, value in group.items():
        if isinstance(value, torch.Tensor) and value.numel() == 1:
            options[name] = value.item()
        elif isinstance(value, int | float) and not isinstance(value, bool):
            options[name] = value if isinstance(value, int) else float(value)
        elif isinstance(value, tuple) and all(isinstance(one, float) for one in value):
            options[name] = value
    return options
