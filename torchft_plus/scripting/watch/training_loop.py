"""Infers the step boundaries of an ordinary training loop from the calls of wrapped models and optimizers.

A step begins with the first such call, and ends with its last backward or when an optimizer steps. A loop may call
``zero_grad`` right after the update, and update schedulers or weight averages after that. So ``zero_grad`` only
requests a step, and the next forward opens it. The state that peers read at the boundary is then complete.

In the first step, or without a wrapped model, ``zero_grad`` opens the step itself. If a script bypasses the wrapper's
forward, the step opens during the backward pass. A joiner cannot load state there, and exits with an error if every
step begins that way. A model with buffers is rejected, because its state has already changed.

Dropping gradients marks the round stale and keeps the quorum. Only ``start_quorum()`` after data was posted ends the
quorum. Several optimizers share one vote.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Protocol

import torch
from torch import nn
from torch.optim import Optimizer

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import (
    ManagerError,
    StepOutcome,
    StepPlan,
    UnsupportedLoopError,
)
from torchft_plus.core.reduce.backward import BackwardWatch
from torchft_plus.core.reduce.recorded import RecordedOperations
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.scripting.watch.coverage import Coverage
from torchft_plus.scripting.watch.loop_checks import UpdatesInBackward
from torchft_plus.scripting.watch.step_votes import OpenedBy, StepVotes


class WrappedModel(Protocol):
    """The interface that ``TrainingLoop`` needs from a wrapped model."""

    @property
    def module(self) -> nn.Module: ...

    @property
    def has_buffers(self) -> bool:
        """Whether the model has buffers that belong to the state and that a forward may change."""
        ...

    def training_starts(self) -> None:
        """Prepare for the first step."""
        ...

    def leave_overflows_to_scaler(self) -> None:
        """Let non-finite gradients through, because the script scales its loss."""
        ...

    def has_dropped_gradients(self) -> bool:
        """Return whether the script has discarded the averaged gradients of the finished step."""
        ...

    def step_ends(self, by_backward: bool) -> None:
        """End the step. Unless ``by_backward``, raise if the script has modified (for example clipped) unaveraged gradients."""
        ...


class TrainingLoop(StepObserver):
    """Open and finish a Manager's steps on behalf of its wrapped models and optimizers.

    Args:
        manager: the Manager that runs the steps.
        start_step: starts a step. Its argument says whether a backward is running.
        recorded: the script's own ``allreduce`` calls.
        max_retries: how many consecutive steps may be lost, or None for no limit.
    """

    stage = Stage.SCRIPT

    def __init__(
        self,
        manager: Manager,
        start_step: Callable[[bool], StepPlan],
        recorded: RecordedOperations,
        max_retries: int | None,
    ) -> None:
        self._manager = manager
        self._start_step = start_step
        self._opening = OpenedBy.CALL
        """What opens the step that is beginning. It is CALL except within ``_open_step``."""
        self._recorded = recorded
        self._max_retries = max_retries
        self.models: list[WrappedModel] = []
        self.backward = BackwardWatch(self.backward_ended, UpdatesInBackward(manager).backward_begins)
        self.coverage = Coverage()
        self.votes = StepVotes()
        self._early: StepOutcome | None = None
        """Outcome of a finished step that the script has not asked for yet, or None."""
        self._overtaken = False
        """The running step began before an optimizer followed the last vote, and nothing has been computed in it."""
        self._refused_in_a_row = 0
        self._parameter_counts: dict[int, int] = {}

    def attached(self, reduction: AttachedReduction) -> None:
        self.coverage.attach(parameter for _, parameter in reduction.held_parameters())

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        opened_by = self._opening
        self._overtaken = self._early is not None and opened_by is OpenedBy.CALL and bool(self.models)
        self._early = None
        self.votes.opens(opened_by)
        self.coverage.begin()

    def step_finished(self, outcome: StepOutcome) -> None:
        self.votes.finished()

    def has_requested_step(self) -> bool:
        return self.votes.wanted

    def loaded_at_first_step(self) -> None:
        job = job_of(self._manager)
        # A call for that purpose, or a prepared loader, begins the step before the script chooses its batch.
        if self._opening is OpenedBy.CALL or job.step.data:
            return
        job.events.warn(
            "the autosave was loaded only when the first step began, so any batch, seed or learning rate that the script"
            " chose before that is of an earlier step: call manager.start_quorum() at the top of the loop",
            reservation=Reservation(
                Code.AUTOSAVE_LOADED_LATE,
                "the first step after an autosave may have had the batch of an earlier one",
            ),
        )

    @property
    def has_accumulations(self) -> bool:
        """Whether a loader's ``steps`` begins and ends the steps, so that nothing is inferred here."""
        return any(
            isinstance(attachment, GradientReducer) and attachment.contribution.unit is not None
            for attachment in self._manager.attached
        )

    def open_wanted_step(self) -> None:
        """Start the step that ``zero_grad`` has asked for, if there is one."""
        if not self._manager.in_step and self.votes.wanted:
            self._manager.start_step()

    def finish(self) -> StepOutcome:
        """Finish the step unless its backward already did, and return the outcome. See ``Manager.should_commit``."""
        if self._early is None:
            self.open_wanted_step()
            if self._manager.in_step:
                for model in self.models:
                    model.step_ends(by_backward=False)
            self._early = self._manager.finish_step()
        return self._take_early()

    # --- for DistributedDataParallel -----------------------------------------------------------------------------------

    def forward_begins(self) -> None:
        """Open a step if none is running. Called before a forward that may need gradients, outside any backward.

        After a step has ended, no new one opens until its gradients are applied or dropped. If an exception interrupted
        a backward, the gradients that it posted are posted again.
        """
        if self._manager.in_step:
            for reduction in self._manager.attached:
                if reduction.has_posted():
                    reduction.inputs_changed()
        elif not self.has_accumulations and (
            self._early is None or all(model.has_dropped_gradients() for model in self.models)
        ):
            self._discard_vote()
            self._open_step(OpenedBy.FORWARD)

    def gradient_arrives(self) -> bool:
        """Open a step if none is running. Called when a backward begins to accumulate gradients.

        Returns:
            False if the step has ended already, and these gradients come too late to be averaged.

        Raises:
            ManagerError: no step is running, and a forward that bypassed the wrapper may have changed the previous
                step's buffers.
        """
        self._overtaken = False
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
        """Finish the step at the end of its last backward, so that gradient clipping sees the averages.

        ``should_commit`` returns the outcome later.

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
        """Request a step before an optimizer clears its gradients. That optimizer skips the running or finished step.

        Args:
            follower: the ``Optimizer``.
        """
        self._overtaken = False
        self.votes.forgo(id(follower))
        if self._manager.in_step:
            for reduction in self._manager.attached:
                if reduction.has_inputs():
                    reduction.inputs_changed()
        elif self._manager.started and self.models:
            self._discard_vote()
            self.votes.wanted = True
        else:
            self._discard_vote()
            self._open_step(OpenedBy.ZERO_GRAD)

    def follow_vote(self, follower: object, vote: Callable[[], bool]) -> bool | None:
        """Finish the step unless another optimizer already did, and return whether it was committed.

        Args:
            follower: the ``Optimizer`` that is about to step. It acts on each vote once.
            vote: finishes the step.

        Returns:
            None if no step has begun since this optimizer's last vote.

        Raises:
            UnsupportedLoopError: the gradients belong to the previous step.
        """
        if self._manager.in_step and self.has_accumulations:
            raise UnsupportedLoopError(
                "optimizer.step() was called before `for batch in step` had ended, when the gradients are not averaged "
                "yet: call it after that loop, and do not leave that loop with break"
            )
        if self._overtaken and self._manager.in_step and not self._has_inputs() and self._has_old_gradients():
            raise UnsupportedLoopError(
                "the next step began between loss.backward() and optimizer.step(): draw the next batch, or call "
                "start_quorum(), only after optimizer.step()"
            )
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
        """Check, before a committed step is applied, that every gradient of ``optimizers`` was averaged.

        Raises:
            ManagerError: a gradient was not averaged. The message names the parameter and the fix. Groups that run the
                same script all raise it in the same step.
        """
        if self._manager.windowed:
            return
        parameters = [
            parameter for part in optimizers for group in part.param_groups for parameter in group["params"]
        ]
        alone = self._manager.last_outcome is None or self._manager.last_outcome.contributors <= 1
        loose = self.coverage.unreduced(parameters, alone)
        if loose is not None:
            raise ManagerError(self._name_unreduced(loose, optimizers))
        if self._parameter_counts.setdefault(id(optimizers), len(parameters)) != len(parameters):
            self._parameter_counts[id(optimizers)] = len(parameters)
            self._refuse_unregistered_of(parameters)

    # --- internals ---------------------------------------------------------------------------------------------------

    def _open_step(self, opened_by: OpenedBy) -> None:
        self._opening = opened_by
        try:
            self._start_step(opened_by is OpenedBy.GRADIENT)
        finally:
            self._opening = OpenedBy.CALL

    def _discard_vote(self) -> None:
        """Discard an outcome that the script never asked for, because it is dropping the gradients."""
        if self._early is not None:
            self._take_early()

    def _take_early(self) -> StepOutcome:
        outcome = self._early
        self._early = None
        assert outcome is not None
        lost = outcome.refused or outcome.replaced
        self._refused_in_a_row = self._refused_in_a_row + 1 if lost else 0
        if self._max_retries is not None and self._refused_in_a_row > self._max_retries:
            raise RuntimeError(
                f"{self._refused_in_a_row} steps in a row were not committed, more than max_retries={self._max_retries}"
            )
        return outcome

    def _has_old_gradients(self) -> bool:
        return not all(model.has_dropped_gradients() for model in self.models)

    def _has_inputs(self) -> bool:
        return not self._recorded.is_empty() or any(
            attachment.has_inputs() for attachment in self._manager.attached
        )

    def _refuse_unregistered_of(self, parameters: Sequence[torch.Tensor]) -> None:
        """Check that parameters added during training are registered, so that a restarted group receives them."""
        missing = self._manager.state.missing(
            [(str(number), tensor) for number, tensor in enumerate(parameters)]
        )
        if missing:
            parameter = parameters[int(missing[0])]
            raise ManagerError(
                f"{self._name_of(parameter)} was added to an optimizer but is not registered, so a restarted group would "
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
                for index, candidate in enumerate(group["params"]):
                    if candidate is parameter:
                        name = f"parameter {index} {tuple(candidate.shape)} of group {number} of {type(part).__name__}"
        return (
            f"{name} is stepped by an optimizer, and its gradient was not averaged: wrap its module with "
            "DistributedDataParallel(manager, module), or call manager.allreduce(parameter.grad) before optimizer.step()"
        )

    def _name_of(self, parameter: torch.Tensor) -> str:
        for model in self.models:
            for name, candidate in model.module.named_parameters():
                if candidate is parameter:
                    return f"parameter {name!r}"
        return f"a parameter of shape {tuple(parameter.shape)}"
