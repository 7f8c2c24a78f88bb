"""Finds the steps in a training loop as people write it, from what wrapped models and optimizers report.

A step begins with whatever comes first, and ends with the backward that ends it, or when an optimizer steps. Where
``zero_grad`` is the last line of a loop, schedulers and averages of the weights may still follow it: it only asks for
a step, and the next forward opens that, so that what others read at the boundary is complete.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

import torch
from torch import nn
from torch.optim import Optimizer

from torchft_plus.manager.manager import Manager
from torchft_plus.manager.training.outcome import ManagerError, StepOutcome, StepPlan
from torchft_plus.reduce.backward import BackwardWatch
from torchft_plus.reduce.recorded import RecordedOperations
from torchft_plus.torchft_api.coverage import Coverage
from torchft_plus.torchft_api.loop_checks import UpdatesInBackward
from torchft_plus.torchft_api.step_votes import OpenedBy, StepVotes


class WrappedModel(Protocol):
    """What the training loop asks of a wrapped model."""

    @property
    def module(self) -> nn.Module: ...

    @property
    def has_buffers(self) -> bool:
        """A forward may have changed buffers that belong to the state."""
        ...

    def training_starts(self) -> None:
        """The first step is about to begin."""
        ...

    def leave_overflows_to_scaler(self) -> None:
        """The script scales its loss."""
        ...

    def has_dropped_gradients(self) -> bool:
        """The script has thrown away the averages of the step that has ended."""
        ...

    def step_ends(self, by_backward: bool) -> None:
        """The step ends, with a backward or later. Later, raise if the script has clipped (say) what was not averaged yet."""
        ...


class TrainingLoop:
    """Opens and finishes the steps of a Manager for its wrapped models and optimizers.

    Args:
        manager: whose steps they are.
        open_step: starts a step, and calls ``step_began``.
        recorded: what the script reduces by hand.
        max_retries: so many steps in a row may be lost; None: any number.
    """

    def __init__(
        self,
        manager: Manager,
        open_step: Callable[[OpenedBy], StepPlan],
        recorded: RecordedOperations,
        max_retries: int | None,
    ) -> None:
        self._manager = manager
        self._open_step = open_step
        self._recorded = recorded
        self._max_retries = max_retries
        self.models: list[WrappedModel] = []
        self.backward = BackwardWatch(self.backward_ended, UpdatesInBackward(manager).backward_begins)
        self.coverage = Coverage()
        self.votes = StepVotes()
        self._early: StepOutcome | None = None
        """How the step ended, if it is finished and the script has not asked yet."""
        self._refused_in_a_row = 0
        self._parameter_counts: dict[int, int] = {}

    def step_began(self, opened_by: OpenedBy) -> None:
        """Forget what belonged to the step before."""
        self._early = None
        self.votes.opens(opened_by)
        self.coverage.begin()

    def open_wanted_step(self) -> None:
        """Start the step that ``zero_grad`` has asked for, if there is one."""
        if not self._manager.in_step and self.votes.wanted:
            self._manager.start_step()

    def finish(self) -> StepOutcome:
        """Finish the step unless its backward has, and hand out its outcome. See ``Manager.should_commit``."""
        if self._early is None:
            self.open_wanted_step()
            for model in self.models if self._manager.in_step else ():
                model.step_ends(by_backward=False)
            self._early = self._manager.finish_step()
        return self._take_early()

    # --- for DistributedDataParallel -----------------------------------------------------------------------------------

    def forward_begins(self) -> None:
        """A forward that may need gradients begins, outside of any backward: it opens a step if none runs.

        A step that has ended goes on until its gradients are applied or dropped; what a backward that was cut short by an
        exception has posted is posted again.
        """
        if self._manager.in_step:
            for reduction in self._manager.attached:
                if reduction.has_posted():
                    reduction.inputs_changed()
        elif self._early is None or all(model.has_dropped_gradients() for model in self.models):
            self._give_up_vote()
            self._open_step(OpenedBy.FORWARD)

    def gradient_arrives(self) -> bool:
        """A backward begins to accumulate gradients: it opens a step if none runs.

        Returns:
            False if the step has ended already, and these gradients come too late to be averaged.

        Raises:
            ManagerError: none runs, and a forward that nobody saw has changed the state of the step before (buffers).
        """
        if self._early is not None:
            return False
        if not self._manager.in_step:
            if any(model.has_buffers for model in self.models):
                raise ManagerError(
                    "a backward began a step after a forward that bypassed the wrapped model, and which may have changed "
                    "its buffers: call the DistributedDataParallel itself, with gradients enabled, and not its module"
                )
            self._open_step(OpenedBy.GRADIENT)
        return True

    def backward_ended(self) -> None:
        """The step's last backward has ended: finish the step, so that whoever clips next sees the averages.

        ``should_commit`` then tells how the step ended.

        Raises:
            ManagerError: a second backward in one step, whose gradients would stay local.
        """
        if not self._manager.in_step:
            raise ManagerError(
                "a second backward in one step would add local gradients to averaged ones: "
                "run all but the last backward of a step within no_sync()"
            )
        for model in self.models:
            model.step_ends(by_backward=True)
        self._early = self._manager.finish_step()

    # --- for Optimizer -------------------------------------------------------------------------------------------------

    def zero_grad_begins(self, follower: object) -> None:
        """An optimizer is about to clear its gradients: a step is wanted. It drops its part of a step that runs or has ended.

        Args:
            follower: the ``Optimizer``.
        """
        self.votes.forgo(id(follower))
        if self._manager.in_step:
            for reduction in self._manager.attached:
                if reduction.has_inputs():
                    reduction.inputs_changed()
        elif self._manager.started and self.models:
            self._give_up_vote()
            self.votes.wanted = True
        else:
            self._give_up_vote()
            self._open_step(OpenedBy.ZERO_GRAD)

    def follow_vote(self, follower: object, vote: Callable[[], bool]) -> bool | None:
        """The optimizer is about to step: finish the step if none of its kind has, and say whether it was committed.

        Args:
            follower: the ``Optimizer``; it follows each vote once.
            vote: finishes the step.

        Returns:
            None if there is no vote to follow: nothing was begun since its last one.
        """
        waits = self.votes.may_follow(id(follower))
        if self._manager.in_step or self._early is not None or (self.votes.wanted and not waits):
            if not self._manager.in_step or self._has_inputs() or not waits:
                vote()
        elif not waits:
            return None
        self.votes.follow(id(follower))
        assert self._manager.last_outcome is not None
        return self._manager.last_outcome.applied

    def refuse_unreduced(self, optimizers: Sequence[Optimizer]) -> None:
        """Before a committed step is applied: whatever these optimizers step has been averaged in it.

        Raises:
            ManagerError: it names the parameter and the line to change. Scripts being the same, it is raised by every group
                in the same step.
        """
        if self._manager.windowed:
            return
        parameters = [one for part in optimizers for group in part.param_groups for one in group["params"]]
        alone = self._manager.last_outcome is None or self._manager.last_outcome.contributors <= 1
        loose = self.coverage.unreduced(parameters, alone)
        if loose is not None:
            raise ManagerError(self._name_unreduced(loose, optimizers))
        if self._parameter_counts.setdefault(id(optimizers), len(parameters)) != len(parameters):
            self._parameter_counts[id(optimizers)] = len(parameters)
            self._refuse_unregistered_of(parameters)

    # --- inside ----------------------------------------------------------------------------------------------------------

    def _give_up_vote(self) -> None:
        """Nobody has asked how the step ended: the script drops its gradients."""
        if self._early is not None:
            self._take_early()

    def _take_early(self) -> StepOutcome:
        outcome, self._early = self._early, None
        assert outcome is not None
        lost = outcome.refused or outcome.replaced
        self._refused_in_a_row = self._refused_in_a_row + 1 if lost else 0
        if self._max_retries is not None and self._refused_in_a_row > self._max_retries:
            raise RuntimeError(
                f"{self._refused_in_a_row} steps in a row were not committed, more than max_retries={self._max_retries}"
            )
        return outcome

    def _has_inputs(self) -> bool:
        return not self._recorded.is_empty() or any(one.has_inputs() for one in self._manager.attached)

    def _refuse_unregistered_of(self, parameters: Sequence[torch.Tensor]) -> None:
        """Parameters were added in mid-run: a group that comes back must receive them, too."""
        missing = self._manager.state.missing([(str(number), one) for number, one in enumerate(parameters)])
        if missing:
            parameter = parameters[int(missing[0])]
            raise ManagerError(
                f"{self._name_of(parameter)} was added to an optimizer but is not registered, so a group that comes back would "
                "not receive it: register its module with manager.state.register_module(...) before the first step"
            )

    def _name_unreduced(self, parameter: torch.Tensor, optimizers: Sequence[Optimizer]) -> str:
        name = self._name_of(parameter)
        if not self._manager.attached:
            return (
                f"{name} has a gradient, and nothing was averaged in this step: wrap the model with "
                "DistributedDataParallel(manager, model), or call manager.allreduce(parameter.grad) before optimizer.step()"
            )
        if name.startswith("parameter '"):
            return (
                f"{name} was put into the wrapped model after DistributedDataParallel(manager, model), so its gradient was not "
                "averaged: change the model first, then wrap it"
            )
        for part in optimizers:
            for number, group in enumerate(part.param_groups):
                for index, one in enumerate(group["params"]):
                    if one is parameter:
                        name = (
                            f"parameter {index} {tuple(one.shape)} of group {number} of {type(part).__name__}"
                        )
        return (
            f"{name} is stepped by an optimizer, and its gradient was not averaged: wrap its module with "
            "DistributedDataParallel(manager, module), or call manager.allreduce(parameter.grad) before optimizer.step()"
        )

    def _name_of(self, parameter: torch.Tensor) -> str:
        for model in self.models:
            for name, one in model.module.named_parameters():
                if one is parameter:
                    return f"parameter {name!r}"
        return f"a parameter of shape {tuple(parameter.shape)}"
