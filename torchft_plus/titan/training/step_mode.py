"""How torchtitan's steps map to protocol steps: the ``StepMode`` interface, and the mode that averages gradients."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol, cast

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from lighthouse.common.messages import Head
from lighthouse.common.reservations import Code, Reservation, warning_fields
from torchft_plus.core.config.strict_table import ConfigError
from torchft_plus.core.loggers import get_logger
from torchft_plus.core.manager.job.group.ranks import Layout
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan
from torchft_plus.core.sentinel.ranks import Copy, replicas_of
from torchft_plus.core.state.joiner.collective import CheckedContainer
from torchft_plus.titan.manager_setup import gradient_reducer
from torchft_plus.titan.metrics.combining import MEAN_LOSS
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import Batch
from torchft_plus.titan.training.experts import ExpertBalance
from torchft_plus.titan.training.gradients import lay_out_gradient
from torchft_plus.titan.training.job_losses import JobLosses
from torchft_plus.titan.training.metrics import FaultToleranceMetrics
from torchft_plus.titan.training.optimizers import container_may_be_collective
from torchft_plus.titan.training.reader import VirtualGroupReader
from torchft_plus.titan.training.smaller_batches import TokenBudget, scaled_rates
from torchft_plus.titan.training.state import TrainingState

logger = get_logger("titan.training.step_mode")


class StepMode(Protocol):
    """Coordinates a trainer's steps. ``Session`` calls these methods in this order, on the training thread."""

    steps_per_commit: int
    """The number of torchtitan steps per committed protocol step."""
    virtual_groups: int
    """The number of parts that the data is split into across groups, before each group's ranks split it further."""
    metrics: FaultToleranceMetrics

    def prepare(self) -> None:
        """Called after the trainer is built and before any checkpoint is loaded."""
        ...

    def follow_checkpoint(self, virtual_groups: int) -> None:
        """Split the data into as many virtual groups as a checkpoint has, if that is possible. 0 stands for an unknown number."""
        ...

    @property
    def batches_per_virtual_group(self) -> int:
        """The number of batches that one of torchtitan's steps takes from each virtual group."""
        ...

    def join(self) -> None:
        """Register with the Manager. Called after any checkpoint has been loaded."""
        ...

    def start(self) -> int:
        """Start a torchtitan step: set the data position, and return the step's number."""
        ...

    @property
    def catching_up(self) -> bool:
        """Whether this step skips the forward and the backward."""
        ...

    def placeholders(self) -> Iterator[Batch] | None:
        """Return placeholder batches for torchtitan's ``train_step``, or None if it should get real ones."""
        ...

    def computed(self, loss: torch.Tensor, divisor: float | torch.Tensor) -> None:
        """Called when the trainer has computed real batches. See ``JobLosses.add_loss``."""
        ...

    def compute_and_vote(self) -> None:
        """See ``Session.compute_and_vote``."""
        ...

    def step_optimizers(self, step: Callable[[], object]) -> None:
        """Called instead of the optimizers' ``step``."""
        ...

    def step_schedulers(self, step: Callable[[], object]) -> None:
        """Called instead of the schedulers' ``step``. This is the last state change in a step."""
        ...

    def end(self) -> None:
        """Set the trainer's step and token counts. Called when the step ends, even after an error."""
        ...

    @property
    def counts(self) -> bool:
        """Whether this step may be logged, checkpointed and validated."""
        ...

    def losses_to_log(self, own: float) -> dict[str, float]:
        """Return ``MEAN_LOSS`` and the other losses that replace this group's, given the loss that torchtitan computed."""
        ...

    def may_save(self) -> bool:
        """Return whether this group holds a committed state, from which it could write a checkpoint now."""
        ...

    def head(self) -> Head:
        """Return the head of this process's last commit."""
        ...

    def end_of_training(self) -> None:
        """Called after the last step."""
        ...

    def close(self) -> None:
        """Release the dataloaders that this mode has opened."""
        ...


def compared_layout(parameters: Sequence[tuple[str, torch.Tensor]], plain_are_replicated: bool) -> Layout:
    """Return a layout that averages nothing, and warns if the copies that HSDP, DDP or TP keep within a group differ."""
    plain_peers = "all" if plain_are_replicated else ""
    return Layout(
        copies=[
            Copy(name, tensor, peers, strict=False)
            for name, tensor in parameters
            if (peers := replicas_of(tensor) if isinstance(tensor, DTensor) else plain_peers)
        ]
    )


class GradientSteps:
    """The ``StepMode`` that averages gradients and commits every step. A refused step changes nothing.

    Args:
        context: The rank's context.
        reader: The reader of this group's virtual group.
    """

    steps_per_commit = 1

    def __init__(self, context: Context, reader: VirtualGroupReader) -> None:
        self._context = context
        self._port = context.port
        self._reader = reader
        self._outcome: StepOutcome | None = None
        self._catching_up = False
        self._head = Head()
        self._state = TrainingState(context.port.schedulers)
        self._experts = ExpertBalance(context.port.model_parts)
        self.metrics = FaultToleranceMetrics(context)
        self._losses = JobLosses(context)
        self.virtual_groups: int = context.virtual_group.size
        self._options = context.plugin.fault_tolerance.batching
        self._budget: TokenBudget | None = None
        self._schedule_steps = 1
        """The number of scheduler steps for the committed step."""
        self._full_micro_batches = context.plugin.batch_groups
        """The number of contributions to a full batch: groups, or with a constant batch micro-batches."""
        self._weight = 1.0
        """This group's weight in the running step, with an elastic batch."""
        self._was_short = False
        self._loss_differs = False

    def follow_checkpoint(self, virtual_groups: int) -> None:
        """Do nothing, because each group has one virtual group."""

    @property
    def batches_per_virtual_group(self) -> int:
        """See ``StepMode``."""
        return self._context.batches_per_step

    def prepare(self) -> None:
        """See ``StepMode``."""

    def join(self) -> None:
        """See ``StepMode``."""
        port = self._port
        manager = self._context.manager
        self._state.tokens = port.tokens
        parameters: list[tuple[str, torch.nn.Parameter]] = []
        for index, part in enumerate(port.model_parts):
            manager.state.register_module(f"model_{index}", part)
            parameters += [(f"{index}.{n}", p) for n, p in part.named_parameters() if p.requires_grad]
        for _, parameter in parameters:
            parameter.register_post_accumulate_grad_hook(lay_out_gradient)  # before the reducer's hooks
        for index, optimizer in enumerate(port.optimizers):
            manager.state.register_optimizer(f"optimizer_{index}", optimizer)
        manager.state.register_values("titan", self._state.get, self._state.set)
        manager.attach(gradient_reducer(parameters, port.gradients_change_late(), manager.wire_options()))
        # Only then is a parameter that is no DTensor known to be the same on all ranks.
        only_replicates = 1 < port.layout.dp_replicate == dist.get_world_size()
        manager.ranks.declare(compared_layout(parameters, only_replicates))
        self._experts.join(manager, port.optimizers)
        manager.state.steps_are_collective = container_may_be_collective(port.optimizers)
        job_of(manager).parts.add(self._losses)
        self._join_data()
        if self._options.budget == "tokens":
            step_tokens = self._full_micro_batches * port.accumulation_steps * port.micro_batch_tokens
            self._budget = TokenBudget(port.total_steps, step_tokens)
            self._add_tokens(0, port.completed_steps)

    def _join_data(self) -> None:
        self._context.manager.add_reader(self._reader)

    def start(self) -> int:
        """See ``StepMode``."""
        manager = self._context.manager
        self._outcome = None
        plan = self._start_step()
        self._catching_up = plan.catching_up
        if plan.caught_up:
            self._head = manager.head()
        self.metrics.started(plan.catching_up, time.monotonic())
        step = manager.current_step() + 1
        self._losses.begin(step)
        return step

    def _start_step(self) -> StepPlan:
        manager = self._context.manager
        if not self._catching_up:
            self._weigh()
        plan = manager.start_step()
        if plan.caught_up and self._weigh():
            plan = manager.start_step()  # restart the step, since its batches are known only now
        if not plan.catching_up:
            self._reader.seek()
        return plan

    def _weigh(self) -> bool:
        """Weight this group's gradient by its token count, if configured. Returns whether it did."""
        context = self._context
        if context.plugin.fault_tolerance.weighting != "tokens":
            return False
        self._reader.seek()
        (counts,) = context.token_counts([self._reader.batches.prefetch(context.batches_per_step)])
        self._weight = float(counts[0])
        context.manager.set_weight(self._weight)
        return True

    @property
    def catching_up(self) -> bool:
        """See ``StepMode``."""
        return self._catching_up

    def placeholders(self) -> Iterator[Batch] | None:
        """See ``StepMode``."""
        return self._reader.batches.placeholders() if self._catching_up else None

    def computed(self, loss: torch.Tensor, divisor: float | torch.Tensor) -> None:
        """See ``StepMode``."""
        self._losses.add_loss(self._context.virtual_group.index, loss, divisor)

    def compute_and_vote(self) -> None:
        """Vote, and record the outcome. The trainer has already computed this group's batches."""
        self._refuse_second_vote()
        self._record_outcome(self._vote())

    def _refuse_second_vote(self) -> None:
        if self._outcome is not None:
            raise ConfigError(
                "the trainer finished its backward twice in one step: its train_step must pass all micro-batches to one"
                " call of engine.forward_backward."
            )

    def _vote(self) -> StepOutcome:
        """Average the gradients with the other groups, and vote."""
        context = self._context
        batches = self._reader.batches
        if self._catching_up:
            return context.manager.finish_step(scalars=self._scalars(()), positions={})
        positions = {self._reader.name: batches.position}
        self._losses.add_batches(context.virtual_group.index, batches.given)
        # Reading the loss waits for the device, which the metrics count as computing.
        scalars = context.loss_scalars(context.losses, weight=self._weight) | self._scalars(batches.given)
        outcome = context.manager.finish_step(scalars=scalars, positions=positions)
        if not outcome.refused:
            batches.commit()
        return outcome

    def _record_outcome(self, outcome: StepOutcome) -> None:
        self._outcome = outcome
        if not outcome.refused:
            # A group whose replay was rejected in this step has nothing to validate or save.
            self._head = outcome.head
            self._catching_up = outcome.catching_up
        # All ranks of all groups advance by the same amount, which includes the tokens of every group.
        self._add_tokens(round(outcome.scalars.get("tokens", 0.0) / dist.get_world_size()), outcome.head.step)
        if outcome.contributed:
            self._report_short_step(outcome)
        self.metrics.finished(outcome, self._context.manager.quorum_id())

    def _scalars(self, batches: Sequence[Batch]) -> dict[str, float]:
        self._report_other_loss(batches)
        tokens = float(self._context.tokens_of(batches))
        return self.metrics.with_report({"tokens": tokens}, len(batches))

    def _report_other_loss(self, batches: Sequence[Batch]) -> None:
        """Give the verdict a reservation at the first step whose loss needs the whole batch. Any rank may see that."""
        if self._loss_differs or self._full_micro_batches == 1:
            return
        if difference := next(filter(None, map(self._port.loss_difference, batches)), ""):
            self._loss_differs = True
            text = f"{difference}, so the model differs from the stock job's even without a failure"
            logger.warning("%s", text)
            reservation = Reservation(Code.LOSS_NEEDS_WHOLE_BATCH, difference)
            self._context.manager.events.emit("warning", **warning_fields(text, reservation))

    def _report_short_step(self, outcome: StepOutcome) -> None:
        """Give the verdict a reservation at the first step that this process applies with a part of the batch."""
        present = outcome.micro_batches or outcome.contributors
        if self._was_short or not outcome.applied or present >= self._full_micro_batches:
            return
        self._was_short = True
        advice = "" if self._options.is_constant else ' (fault_tolerance.batch = "constant" keeps it whole)'
        self._context.warn(
            f"step {outcome.head.step} had only {present} of the {self._full_micro_batches} parts of the global batch, so the "
            f"model differs from that of an undisturbed run{advice}",
            reservation=Reservation(Code.SHORT_STEPS, f"steps lacked a part of the global batch{advice}"),
        )

    def _add_tokens(self, tokens: int, step: int) -> None:
        """Add to the token count. With a token budget, also move torchtitan's final step to match the tokens left."""
        before = self._state.tokens
        self._port.tokens = self._state.tokens = before + tokens
        if self._budget is not None:
            left = self._budget.steps_left(before + tokens)
            # The schedule follows the tokens too, so a short step may not advance it.
            self._schedule_steps = self._budget.steps_left(before) - left
            self._port.total_steps = step + left

    def step_optimizers(self, step: Callable[[], object]) -> None:
        """See ``StepMode``."""
        if self._outcome is None:
            raise ConfigError(
                "the trainer steps its optimizers before the groups have voted: its train_step must first call"
                " forward_backward_step gradient_accumulation_steps times (with torchtitan 0.4,"
                " engine.forward_backward once)."
            )
        if self._outcome.applied:
            self._experts.find_moves()
            optimizers = list(self._port.optimizers)
            fraction = (self._outcome.micro_batches or self._outcome.contributors) / self._full_micro_batches
            with scaled_rates(optimizers, self._options.lr_factor(fraction)):
                # Replay the container's stock step with its hooks, because its ``step`` attribute would call this
                # method.
                self._context.manager.record_or_step(optimizers, step, cast(Any, CheckedContainer(step)))

    def step_schedulers(self, step: Callable[[], object]) -> None:
        """See ``StepMode``."""
        if self._outcome is not None and self._outcome.applied:
            for _ in range(self._schedule_steps):
                step()

    def end(self) -> None:
        """See ``StepMode``."""
        self._port.completed_steps = self._context.manager.current_step()
        self._port.tokens = self._state.tokens

    @property
    def counts(self) -> bool:
        """See ``StepMode``."""
        return self._outcome is not None and not self._outcome.refused

    def losses_to_log(self, own: float) -> dict[str, float]:
        """See ``StepMode``."""
        return {**self._losses.values, MEAN_LOSS: self.mean_loss(own)}

    def mean_loss(self, own: float) -> float:
        """Return the mean over the groups that contributed, with the weights of their gradients."""
        if self._context.plugin.fault_tolerance.weighting == "tokens" and self._losses.values:
            return self._losses.values[MEAN_LOSS]
        outcome = self._outcome
        if outcome is not None and not outcome.contributors:
            return math.nan  # The step was skipped, and ``own`` has been made finite.
        if outcome is None or "loss" not in outcome.scalars:
            return own
        return outcome.scalars["loss"] / outcome.contributors

    def may_save(self) -> bool:
        """See ``StepMode``."""
        return self.counts and not self._catching_up

    def head(self) -> Head:
        """See ``StepMode``."""
        return self._head

    def end_of_training(self) -> None:
        """Let a joiner that is still catching up load the state that it has fetched."""
        if self._catching_up:
            self._catching_up = self._context.manager.start_step().catching_up

    def close(self) -> None:
        """Do nothing, because the trainer closes its own dataloader."""
