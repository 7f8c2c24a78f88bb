"""Keeps the learning-rate schedules of DiLoCo's optimizers in step with the run when a group returns.

A returning group skips inner steps, so its schedulers cannot keep up by themselves as they do in ordinary training. It
gets their state from its donor, as of a sync, or starts from its own if the state is not plain values. Every sync also
carries the other groups' positions in the schedule, and the group steps its schedulers up to them. It does so when it
takes over the state, and again after its first window, which may be short. A group that was never away is left alone.
"""

from __future__ import annotations

import copy
import inspect
import math
from collections.abc import Generator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.values import encode
from torchft_plus.scripting.watch.scheduler_state import children_of, refuse_aliased_rate

Options = dict[str, Any]


class RateSchedule:
    """The schedulers of some optimizers. All methods are for the training thread.

    Args:
        name: name of the registered state, and prefix of the scalars.
        optimizers: the optimizers whose schedulers are followed.
        state: the registry for the schedule. The schedule is excluded from the digest, because groups may differ in it.
    """

    def __init__(self, name: str, optimizers: Sequence[Optimizer], state: StateRegistry) -> None:
        self.optimizers = list(optimizers)
        self.schedulers: list[LRScheduler] = []
        self._prefix = f"torchft_plus.{name}."
        self._saved: dict[str, Any] = {"states": [], "options": []}
        """The schedulers' states and the optimizers' options at a sync, at or before ``_targets``."""
        self._own_saved = self._saved
        """This group's own saved state, used if the donor's cannot be sent."""
        self._targets: list[int] = []
        """The run's positions at the last sync."""
        self._strides: list[int] = []
        """How far the script moves each scheduler between two steps."""
        self._previous: list[int] = []
        self._returning = False
        self._resuming = False
        """``_saved`` and ``_targets`` are a checkpoint's, and the schedulers have not got them yet."""
        self._at_window: tuple[dict[str, Any], list[int]] = (self._saved, [])
        """The state and the positions at the first inner step of the running window."""
        state.register_values(name, self._get, self._set, shared=False)

    @property
    def groups(self) -> list[Options]:
        """The parameter groups of all optimizers."""
        return [group for optimizer in self.optimizers for group in optimizer.param_groups]

    def follow(self, schedulers: Sequence[LRScheduler]) -> None:
        """Follow these schedulers from now on."""
        for scheduler in schedulers:
            refuse_aliased_rate(scheduler)
        self.schedulers = list(schedulers)
        self._own_saved = self._capture()
        if self._returning and len(self._targets) == len(schedulers):
            self.take_over(in_step=False)
        elif self._resuming and schedulers and len(self._targets) == len(schedulers):
            self._resuming = False
            self._restore()
            self._move_to(self._targets)
            self._previous = []
        elif not ((self._returning or (self._resuming and not schedulers)) and self._targets):
            self._saved, self._targets, self._strides = (
                self._own_saved,
                self._positions(),
                [0] * len(schedulers),
            )

    def window_begins(self) -> None:
        """Note the state for a checkpoint within this window. Call before its first inner step."""
        self._at_window = (self._capture(), self._positions())

    @contextmanager
    def for_checkpoint(self, between_windows: bool) -> Generator[None]:
        """Register the state with which the window begins. After a total loss, no peer can correct an estimate of it."""
        if between_windows:
            self.window_begins()
        for_joiners = self._saved, self._targets, self._strides
        self._saved, self._targets = self._at_window
        self._strides = [0] * len(self._targets)
        try:
            yield
        finally:
            self._saved, self._targets, self._strides = for_joiners

    def resume(self) -> None:
        """Give the state that was just loaded from a checkpoint to the schedulers, once they are followed."""
        self._resuming = True

    def step_done(self) -> None:
        """Measure the schedulers' strides. Call after an optimizer has stepped, before the script steps the schedulers."""
        positions = self._positions()
        if self.schedulers and len(self._previous) == len(positions) == len(self._strides):
            self._strides = [now - before for now, before in zip(positions, self._previous, strict=True)]
        self._previous = positions

    def scalars(self) -> dict[str, float]:
        """Return this rank's scheduler positions, to be summed in a sync. A group whose positions may be wrong sends none."""
        if self._returning or not self.schedulers:
            return {}
        scalars = {f"{self._prefix}ranks": 1.0}
        for index, (position, stride) in enumerate(zip(self._positions(), self._strides, strict=True)):
            scalars |= {
                f"{self._prefix}position{index}": float(position),
                f"{self._prefix}stride{index}": float(stride),
            }
        return scalars

    def committed(self, outcome: StepOutcome) -> None:
        """Update the targets and the saved state after a committed sync, also while this group is catching up."""
        if ranks := outcome.scalars.get(f"{self._prefix}ranks"):
            count = sum(name.startswith(f"{self._prefix}position") for name in outcome.scalars)
            if outcome.catching_up or self._returning:
                self._targets, self._strides = (
                    [round(outcome.scalars[f"{self._prefix}{kind}{index}"] / ranks) for index in range(count)]
                    for kind in ("position", "stride")
                )
        # The other groups may have schedulers that this script has not created yet.
        if outcome.catching_up or (self._returning and len(self._targets) != len(self.schedulers)):
            return
        if self._returning and ranks:
            self._move_to(self._targets)
        self._returning = self._returning and not outcome.applied
        self._saved = self._own_saved = self._capture()
        self._targets = self._positions()

    def take_over(self, in_step: bool) -> None:
        """Continue the schedule from the last sync, after this group has loaded the other groups' state.

        Args:
            in_step: a step is just ending, so the script will step the schedulers before the next one.
        """
        self._returning = True
        # The other groups have not created their schedulers yet.
        if len(self._targets) < len(self.schedulers):
            self._targets = self._positions()
            self._strides = [0] * len(self.schedulers)
            self._saved = self._own_saved = self._capture()
        if len(self._targets) != len(self.schedulers):
            return
        self._restore()
        ahead = [0] * len(self._strides) if in_step else self._strides
        self._move_to([target + steps for target, steps in zip(self._targets, ahead, strict=True)])
        self._previous = self._previous if in_step else []

    def _move_to(self, targets: Sequence[int]) -> None:
        """Step the schedulers up to ``targets``. They cannot step back, so that starts from the saved state."""
        if any(position > target for position, target in zip(self._positions(), targets, strict=True)):
            self._restore()
        missing = [target - position for position, target in zip(self._positions(), targets, strict=True)]
        for done in range(max(missing, default=0)):
            for scheduler, steps in zip(self.schedulers, missing, strict=True):
                if done < steps:
                    # Otherwise torch warns about the order of calls.
                    vars(scheduler.optimizer)["_opt_called"] = True
                    scheduler.step()
        self._previous = self._positions()

    def _positions(self) -> list[int]:
        return [_position(scheduler) for scheduler in self.schedulers]

    def _capture(self) -> dict[str, Any]:
        return {
            "states": [_copy(scheduler.state_dict()) for scheduler in self.schedulers],
            "options": [_numeric_options(group) for group in self.groups] if self.schedulers else [],
        }

    def _restore(self) -> None:
        saved = self._saved if len(self._saved["states"]) == len(self.schedulers) else self._own_saved
        for scheduler, state in zip(self.schedulers, saved["states"], strict=True):
            scheduler.load_state_dict(_copy(state))
        for group, options in zip(self.groups, saved["options"], strict=False):
            for name, value in options.items():
                if isinstance(group.get(name), torch.Tensor):
                    group[name].fill_(value)
                else:
                    group[name] = value

    def _get(self) -> dict[str, Any]:
        saved = self._saved if is_plain(self._saved) else {"states": [], "options": []}
        return {"saved": saved, "targets": self._targets, "strides": self._strides}

    def _set(self, values: dict[str, Any]) -> None:
        self._saved, self._targets, self._strides = values["saved"], values["targets"], values["strides"]


class OuterRateSchedule(RateSchedule):
    """The schedulers of the outer optimizers, whose options all groups share.

    A script steps these schedulers between two syncs, but shared state may change only in a sync. So the Manager sees the
    options of the last sync, and the script's own take effect in the next one.
    """

    def __init__(self, name: str, optimizers: Sequence[Optimizer], state: StateRegistry) -> None:
        super().__init__(name, optimizers, state)
        self._shared: list[Options] | None = None
        self._of_script: list[Options] | None = None
        """The script's options, while the shared ones are in their place."""

    @contextmanager
    def shared_options(self) -> Generator[None]:
        """Put the options of the last sync into the optimizers for as long as the Manager works with them."""
        if self.schedulers and self._shared is not None:
            self._of_script = self._exchange(self._shared)
        try:
            yield
        finally:
            self._shared = [
                {
                    name: value.clone() if isinstance(value, torch.Tensor) else value
                    for name, value in _options(group).items()
                }
                for group in self.groups
            ]
            self._use_options_of_script()

    def before_outer_step(self, outcome: StepOutcome) -> None:
        """Give the optimizers the options that the other groups use for the committed sync."""
        self._use_options_of_script()
        self.committed(outcome)
        if outcome.catching_up:
            self.take_over(in_step=True)

    def _use_options_of_script(self) -> None:
        if self._of_script is not None:
            self._exchange(self._of_script)
            self._of_script = None

    def _exchange(self, options: Sequence[Options]) -> list[Options]:
        before = [_options(group) for group in self.groups]
        for group, new in zip(self.groups, options, strict=True):
            for name in _options(group).keys() - new.keys():
                del group[name]
            group.update(new)
        return before


class RateCheck:
    """Finds a returning group whose inner learning rate is not the others', because it was set in a way we cannot follow.

    Rates are not compared with ``sync_seconds``, or with a scheduler that needs a metric.
    """

    _RATE = "torchft_plus.inner_rate.sum"
    _RANKS = "torchft_plus.inner_rate.ranks"

    def __init__(self, schedule: RateSchedule) -> None:
        self._schedule = schedule
        self._syncs_left = 0

    def returned(self) -> None:
        """Compare at the second sync from now, because the window before the first one may be short."""
        schedulers = self._schedule.schedulers
        # Rates that follow each group's own metric may differ.
        if not any(_needs_metric(scheduler) and is_plain(scheduler.state_dict()) for scheduler in schedulers):
            self._syncs_left = 2

    def scalars(self) -> dict[str, float]:
        """Return this rank's rate, for a sync to sum up."""
        return {} if self._syncs_left else {self._RATE: self._rate(), self._RANKS: 1.0}

    def committed(self, outcome: StepOutcome) -> str:
        """Return a warning if this sync shows that the rates differ, otherwise an empty string."""
        if outcome.catching_up or not self._syncs_left:
            return ""
        self._syncs_left -= 1
        if self._syncs_left or not (ranks := outcome.scalars.get(self._RANKS)):
            return ""
        ours = self._rate()
        theirs = outcome.scalars[self._RATE] / ranks
        if math.isclose(ours, theirs, rel_tol=1e-6):
            return ""
        return (
            f"after joining, this group trains at the inner learning rate {ours:.6g} and the others at {theirs:.6g}."
            " Create all schedulers before the first inner step, or compute the rate from manager.current_step()"
        )

    def _rate(self) -> float:
        return float(_numeric_options(self._schedule.groups[0]).get("lr", 0.0))


def is_plain(value: object) -> bool:
    """Return whether ``value`` can be sent to a joiner."""
    try:
        encode(value, "")
    except StateError:
        return False
    return True


def _copy(state: dict[str, Any]) -> dict[str, Any]:
    """Copy the plain values. Any other, such as a bound method, may lead to the whole model."""
    return {key: copy.deepcopy(value) if is_plain(value) else value for key, value in state.items()}


def _options(group: Options) -> Options:
    return {name: value for name, value in group.items() if name != "params"}


def _needs_metric(scheduler: LRScheduler) -> bool:
    """Return whether only the script can step ``scheduler``, as with ``ReduceLROnPlateau``."""
    try:
        inspect.signature(scheduler.step).bind()
    except TypeError:
        return True
    return False


def _position(scheduler: LRScheduler) -> int:
    """Return how often ``scheduler`` has stepped, or 0 if it needs a metric."""
    if _needs_metric(scheduler):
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
        elif isinstance(value, tuple) and all(isinstance(item, float) for item in value):
            options[name] = value
    return options
