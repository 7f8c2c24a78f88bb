"""Lets all groups create the optimizer state that a script's save has created in the writer.

torch's ``get_state_dict`` steps an optimizer that has no state yet, with zero gradients. That step counts, so Adam corrects
its moments differently from then on. In the stock job every rank makes the call. Here ``Checkpoints`` undoes it in the writer,
which tells the others in its next vote. All groups then repeat it before that step's update.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from functools import partial
from types import FrameType

import torch
from torch.optim import Optimizer

from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.stepper import Stepper
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan
from torchft_plus.core.state.model.side_effects import without_state

_OFFER = "created_state"
_CREATES_STATE = "_init_optim_state"
"""The function of ``torch.distributed.checkpoint.state_dict`` that takes such a step."""


def is_creating_state() -> bool:
    """Return whether an optimizer is being called only to create its state, and not to train."""
    frame: FrameType | None = sys._getframe()  # pyright: ignore[reportPrivateUsage]
    while frame is not None:
        if frame.f_code.co_name == _CREATES_STATE or frame.f_code is create_state.__code__:
            return True
        frame = frame.f_back
    return False


class CreatedState(StepObserver):
    """One rank's part in this.

    Args:
        job: the Manager's.
    """

    stage = Stage.SCRIPT

    def __init__(self, job: JobServices) -> None:
        self._job = job
        self._undone = job.saves.checkpoints.undone_optimizers
        self._trainable: dict[int, list[torch.Tensor]] = {}
        """For each optimizer without any state, by index, its parameters when the step began. A step may freeze some."""

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        optimizers = list(enumerate(self._job.state.optimizers()))
        self._trainable = {
            index: without_state(optimizer)
            for index, optimizer in optimizers
            if not getattr(optimizer, "state", True)
        }
        for index, optimizer in optimizers:
            if any(optimizer is undone for undone in self._undone):
                self._job.step.notes.offer(_OFFER, index)

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        self._undone.clear()
        for index in self._job.step.notes.offered(_OFFER):
            create = partial(
                create_state, self._job.state.optimizers()[index], self._trainable.get(index, ())
            )
            self._job.parts.get(Stepper).record_or_change(create)


def create_state(optimizer: Optimizer, trainable: Sequence[torch.Tensor]) -> None:
    """Take torch's step for the ``trainable`` parameters. torch itself would not, if there are gradients or other state."""
    groups = optimizer.param_groups
    gradients = [(parameter, parameter.grad) for group in groups for parameter in group["params"]]
    rates = [(group, group["lr"]) for group in groups if "lr" in group]
    for parameter, _ in gradients:
        parameter.grad = None
    for parameter in trainable:
        parameter.grad = torch.zeros_like(parameter, dtype=getattr(parameter, "grad_dtype", None))
    for group, rate in rates:
        group["lr"] = torch.tensor(0.0) if isinstance(rate, torch.Tensor) else 0.0
    try:
        with torch.no_grad():
            optimizer.step()
    finally:
        for group, rate in rates:
            group["lr"] = rate
        for parameter, gradient in gradients:
            parameter.grad = gradient
