"""How torchtitan's steps map to protocol steps: the ``StepMode`` interface, and the mode that averages gradients."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol, cast

import torch
import torch.distributed as dist
from torch.distributed.tensor import DTensor

from lighthouse.common.messages import Head
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.config import ConfigError
from torchft_plus.core.device.copies import HostCopy
from torchft_plus.core.manager.job.group.ranks import Layout
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.reduce.reducer import GradientReducer, examine_ahead
from torchft_plus.core.sentinel.ranks import Copy, replicas_of
from torchft_plus.core.state.joiner.collective import CheckedContainer
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.titan.manager_setup import gradient_reducer
from torchft_plus.titan.metrics.combining import MEAN_LOSS
from torchft_plus.titan.training.batch_statistics import BatchStatistics
from torchft_plus.titan.training.context import Context, sum_of
from torchft_plus.titan.training.data import Batch
from torchft_plus.titan.training.job_counts import JobCounts
from torchft_plus.titan.training.job_losses import JobLosses
from torchft_plus.titan.training.metrics import FaultToleranceMetrics
from torchft_plus.titan.training.optimizers import container_may_be_collective
from torchft_plus.titan.training.reader import VirtualGroupReader
from torchft_plus.titan.training.same_data import SameData
from torchft_plus.titan.training.skips import Cuts
from torchft_plus.titan.training.smaller_batches import TokenBudget, scaled_rates
from torchft_plus.titan.training.split import LATE_COUNTS_REMEDY, WHOLE_BATCH_REMEDY
from torchft_plus.titan.training.token_counts import TokenCounter
from torchft_plus.titan.training.training_state import TrainingState

Divisor = float | torch.Tensor | None
"""The valid tokens of a group's step: a tensor has one count for each objective. None if a trainer does not pass them."""
NO_TOKENS = 1e-6
"""The weight of a group whose labels are all masked. With 0 it would count as absent, and read the same batches again."""


class StepMode(Protocol):
    """Coordinates a trainer's steps. ``Session`` and ``TrainerStep`` call these methods in this order, on the training thread."""

    steps_per_commit: int
    """The number of torchtitan steps per committed protocol step."""
    virtual_groups: int
    """The number of parts that the data is split into across groups, before each group's ranks split it further."""
    metrics: FaultToleranceMetrics

    def prepare(self) -> None:
        """Create the state that a checkpoint is loaded into. Called after the trainer is built."""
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
        """Start an attempt at a torchtitan step: set the data position, and return the step's number."""
        ...

    @property
    def catching_up(self) -> bool:
        """Whether this step skips the forward and the backward."""
        ...

    @property
    def has_caught_up(self) -> bool:
        """Whether the start of this attempt has replaced the state."""
        ...

    @property
    def computes(self) -> bool:
        """See ``TrainerStep.computes``."""
        ...

    def batches(self) -> Iterator[Batch]:
        """Return the batches for a call of torchtitan's ``train_step``. They also serve its further attempts."""
        ...

    def trainer_passes(self, batches: Sequence[Batch], divisor: Divisor) -> None:
        """See ``TrainerStep.passes``."""
        ...

    def engine_passes(self, batches: Sequence[Batch], has_same_counts: bool) -> None:
        """See ``TrainerStep.engine_passes``."""
        ...

    def job_counts(self, own: Callable[[], torch.Tensor]) -> torch.Tensor | None:
        """See ``TrainerStep.job_counts``."""
        ...

    def weigh(self, divisor: Divisor) -> None:
        """Set this group's weight, before the first forward of real batches. See ``TrainerStep.forward_backward``."""
        ...

    def computed(self, loss: torch.Tensor, divisor: float | torch.Tensor) -> None:
        """Record the loss of real batches that the trainer has computed. See ``JobLosses.add_loss``."""
        ...

    def compute_and_vote(self) -> None:
        """Compute what the trainer has not, average the gradients with the other groups, and vote on the attempt."""
        ...

    @property
    def shows_nonfinite(self) -> bool:
        """Whether the step was committed with gradients that are not finite, for the user's code to skip."""
        ...

    def job_loss(self) -> float:
        """Return the mean loss of the committed step, which is equal in all groups. That of a skipped step is 0."""
        ...

    def loss_metrics(self) -> Mapping[str, float]:
        """See ``TrainerStep.loss_metrics``."""
        ...

    def step_optimizers(self, step: Callable[[], object]) -> None:
        """Call the optimizers' ``step``, unless the step must not change the weights."""
        ...

    def step_schedulers(self, step: Callable[[], object]) -> None:
        """Call the schedulers' ``step`` as often as is due. This is the last state change in a step."""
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
        """Finish what is still open after the last step."""
        ...

    def close(self) -> None:
        """Release the dataloaders that this mode has opened."""
        ...


class GradientSteps:
    """The ``StepMode`` that averages gradients and commits every step. A refused step changes nothing.

    Each group computes its own batches. Absent groups are left out with "elastic", and awaited with "wait".

    Args:
        context: The rank's context.
        reader: The reader of this group's virtual group.
    """

    steps_per_commit = 1

    def __init__(self, context: Context, reader: VirtualGroupReader) -> None:
        self._context = context
        self._port = context.port
        self._reader = reader
        self._cuts = Cuts(context)
        self._outcome: StepOutcome | None = None
        """The result of the running attempt's vote. ``start`` clears it, so None means that the vote is still to come."""
        self._catching_up = False
        """Whether this group lacks the state of the last commit. Follows each step's plan, and each committed outcome."""
        self.has_caught_up = False
        self._head = Head()
        """The last commit that this process has seen or has caught up to. Loading a checkpoint does not set it."""
        self._state = TrainingState(context)
        self._statistics = BatchStatistics(self._port.model_parts, self._port.device, self._port.layout.tp)
        self.metrics = FaultToleranceMetrics(context)
        self._losses = JobLosses(context)
        self._counter = TokenCounter(context.port)
        self._job_counts = JobCounts(context, self._counter, self._state)
        self._reducers: list[GradientReducer] = []
        """Has one from ``join`` on."""
        self.virtual_groups: int = context.virtual_group.size
        self._options = context.plugin.fault_tolerance.batching
        self._budget: TokenBudget | None = None
        """Set by ``join`` if the run's length is counted in tokens."""
        self._schedule_steps = 1
        """The number of scheduler steps for the committed step. Always 1 without a token budget."""
        self._full_micro_batches = context.plugin.batch_groups
        """The number of contributions to a full batch: groups, or with a constant batch micro-batches."""
        self._weight = 1.0
        """The weight of this group's mean loss in the running step, unless the batch is constant."""
        is_equal = context.plugin.fault_tolerance.weighting == "equal"
        self._weighs_tokens = not is_equal and context.virtual_group.size > 1
        self._passed: list[Batch] = []
        """The batches that a user's ``train_step`` has had computed in the running step. It may have changed them."""
        self._unfollowed: set[str] = set()
        """What ``_report_unfollowed`` has reported."""
        self._was_short = False
        """Whether a short step has been reported. Only the first one is."""
        self._loss_differs = False
        """Whether a loss that needs the whole batch has been reported. Only the first one is."""

    # --- before the first step ----------------------------------------------------------------------------------------

    def prepare(self) -> None:
        """Do nothing, because a checkpoint is loaded into the trainer's own state."""

    def follow_checkpoint(self, virtual_groups: int) -> None:
        """Do nothing, because each group has one virtual group."""

    @property
    def batches_per_virtual_group(self) -> int:
        """See ``StepMode``."""
        return self._context.batches_per_step

    def join(self) -> None:
        """Register the trainer's state, its gradients and its data with the Manager."""
        port = self._port
        manager = self._context.manager
        self._state.tokens = port.tokens
        self._state.keep_accumulation()
        parameters = self._register_state()
        reducer = gradient_reducer(parameters, port.gradients_change_late(), manager.wire_options())
        manager.attach(reducer)
        self._reducers = [reducer]
        if not port.may_skip_update:
            job_of(manager).step.calls.halt_if_nonfinite()  # torchtitan stops before such an update.
        # Only in a group without any other parallelism is a parameter that is no DTensor known to be the same on all ranks.
        only_replicates = 1 < port.layout.dp_replicate == dist.get_world_size()
        manager.ranks.declare(compared_layout(parameters, only_replicates))
        self._statistics.join(manager, port.optimizers)
        manager.state.steps_are_collective = container_may_be_collective(port.optimizers)
        job_of(manager).parts.add(self._losses)
        job_of(manager).parts.add(self._job_counts)
        self._join_data()
        self._cuts.join()
        if self._options.budget == "tokens":
            step_tokens = self._groups_of_full_step * port.accumulation_steps * port.micro_batch_tokens
            self._budget = TokenBudget(port.total_steps, step_tokens)
            self._add_tokens(0, port.completed_steps)  # A resumed run has used a part of the budget.

    @property
    def _groups_of_full_step(self) -> int:
        """The number of virtual groups in a step that is not short."""
        return self._full_micro_batches

    def _register_state(self) -> list[tuple[str, torch.nn.Parameter]]:
        """Register the models, optimizers and schedule. Return the trained parameters, prepared for the reducer."""
        state = self._context.manager.state
        parameters: list[tuple[str, torch.nn.Parameter]] = []
        for index, part in enumerate(self._port.model_parts):
            state.register_module(f"model_{index}", part)
            parameters += [(f"{index}.{name}", p) for name, p in part.named_parameters() if p.requires_grad]
        for _, parameter in parameters:
            # Hooks run in the order of their registration, and this one must precede the reducer's.
            parameter.register_post_accumulate_grad_hook(lay_out_gradient)
        for index, optimizer in enumerate(self._port.optimizers):
            state.register_optimizer(f"optimizer_{index}", optimizer)
        state.register_values("titan", self._state.get, self._state.set)
        return parameters

    def _join_data(self) -> None:
        """Register the data with the Manager. ``ConstantSteps`` overrides this."""
        context = self._context
        job = job_of(context.manager)
        context.manager.add_reader(self._reader)
        if context.batch == "wait":
            policy = pb.BatchPolicy(shards=context.virtual_group.size, wait=True)
            job.step.calls.use(policy, context.virtual_group.index)
        if not context.loaders.is_from_config:
            job.parts.add(SameData(context, self._reader.batches))

    # --- a step begins ------------------------------------------------------------------------------------------------

    def start(self) -> int:
        """See ``StepMode``."""
        manager = self._context.manager
        self._outcome = None
        plan = self._start_step()
        self._catching_up = plan.catching_up
        self.has_caught_up = plan.caught_up
        if plan.caught_up:
            self._head = manager.last_commit()
        self.metrics.started(plan.catching_up, time.monotonic())
        step = manager.current_step() + 1
        self._losses.begin(step)
        return step

    def _start_step(self) -> StepPlan:
        """Start the Manager's step, and seek to the committed position. ``ConstantSteps`` overrides this."""
        plan = self._context.manager.start_step()
        if not plan.catching_up:
            self._reader.seek()
        return plan

    @property
    def catching_up(self) -> bool:
        """See ``StepMode``."""
        return self._catching_up

    @property
    def computes(self) -> bool:
        """See ``StepMode``."""
        return not self._catching_up

    def batches(self) -> Iterator[Batch]:
        """See ``StepMode``. A group that is catching up is no part of an elastic step, so it gets placeholders."""
        self._passed = []
        return self._reader.batches.placeholders() if self._catching_up else self._reader.batches.step()

    def trainer_passes(self, batches: Sequence[Batch], divisor: Divisor) -> None:
        """See ``StepMode``."""
        self._passed += batches

    def engine_passes(self, batches: Sequence[Batch], has_same_counts: bool) -> None:
        """Report an engine that has replaced the job's token counts, because its own may be the job's or the group's."""
        self._passed = list(batches)
        if self._job_counts.are_due and not has_same_counts:
            self._report_unfollowed(
                "the engine's forward_backward has changed the token counts",
                "so the groups' gradients cannot be weighted. Change them in the trainer's train_step or in the loader",
            )

    def _report_unfollowed(self, cause: str, advice: str) -> None:
        """Report once that the trainer does something which the groups cannot follow."""
        if cause not in self._unfollowed:
            self._unfollowed.add(cause)
            self._context.report(Reservation(Code.TRAINER_NOT_FOLLOWED, cause), f"{cause}, {advice}")

    def job_counts(self, own: Callable[[], torch.Tensor]) -> torch.Tensor | None:
        """See ``StepMode``."""
        if not self._job_counts.are_due:
            return None
        index = self._context.virtual_group.index
        batches = len(self._reader.batches.given)
        return self._job_counts.of_step(self.virtual_groups, batches, lambda: {index: own()})

    def weigh(self, divisor: Divisor) -> None:
        """Weight this group by the number that divides its loss, so that the mean is the stock job's."""
        if not self._weighs_tokens:
            return
        batches = self._reader.batches
        if divisor is None or (self._counts_ahead and not self._job_counts.are_due):
            place = (self._context.virtual_group.index, batches.committed)
            tokens = float(self._counter.count([batches.given], [place])[0, 0])
        else:
            tokens = main_count(divisor)
        if not tokens and isinstance(divisor, torch.Tensor):
            # The stock job never divides by zero here, because other ranks have tokens.
            divisor.clamp_(min=1)
        self._weight = tokens or NO_TOKENS
        if self._port.normalizes_loss:  # Otherwise the gradient is a sum over the tokens.
            self._context.manager.set_weight(self._weight)

    @property
    def _counts_ahead(self) -> bool:
        """Whether the tokens are counted a step early. Reading the trainer's count would wait for the device."""
        return self._weighs_tokens and self._port.is_stock and self._port.device.type != "cpu"

    def computed(self, loss: torch.Tensor, divisor: float | torch.Tensor) -> None:
        """See ``StepMode``."""
        context = self._context
        self._losses.add_loss(context.virtual_group.index, loss, divisor)
        self._read_ahead(len(context.losses) * self._port.pipeline_batches)

    def _read_ahead(self, batches: int) -> None:
        """Read that many of the next step's batches. The device's queue is too short to read all after the last backward."""
        if self._context.reads_ahead:
            self._reader.batches.read_ahead(batches)

    # --- the vote -----------------------------------------------------------------------------------------------------

    def compute_and_vote(self) -> None:
        """Vote, and record the outcome. The trainer has already computed this group's batches."""
        outcome = self._vote()
        if outcome.applied and not self._port.normalizes_loss:
            self._scale_to_sum()
        self._record_outcome(outcome)

    def _scale_to_sum(self) -> None:
        """Turn the groups' mean gradient into the sum over a full batch, which the stock job clips and applies."""
        parameters = torch.nn.ModuleList(self._port.model_parts).parameters()
        for parameter in parameters:
            if parameter.grad is not None:
                local_part(parameter.grad).mul_(self._full_micro_batches)

    def _vote(self) -> StepOutcome:
        """Average the gradients with the other groups, and vote."""
        context = self._context
        batches = self._reader.batches
        if self._catching_up:
            return context.manager.finish_step(scalars=self._scalars(()), positions={})
        positions = {self._reader.name: batches.position}
        computed = self._passed or batches.given
        self._losses.add_batches(context.virtual_group.index, computed)
        loss = HostCopy(sum_of(context.losses))
        await_device = examine_ahead(self._reducers)
        self._read_ahead(context.batches_per_step)
        self._count_next_tokens()
        scalars = self._scalars(computed)
        await_device()
        scalars |= context.loss_scalars(loss.read(), weight=self._weight)
        if self._weighs_tokens:
            scalars["loss_sum"] = scalars["loss"] * self._weight
            if not self._port.normalizes_loss:  # The step's total weight is then the number of groups.
                scalars["loss_weight"] = self._weight / dist.get_world_size()
        outcome = context.manager.finish_step(scalars=scalars, positions=positions)
        if not outcome.refused:
            batches.commit()
        return outcome

    def _count_next_tokens(self) -> None:
        context = self._context
        if self._counts_ahead and context.reads_ahead:
            batches = self._reader.batches
            place = (context.virtual_group.index, batches.position)
            size = context.batches_per_step
            self._counter.count_ahead({place: batches.read_ahead(size)}, size)

    def _scalars(self, batches: Sequence[Batch]) -> dict[str, float]:
        """Return the token count of ``batches`` and this rank's metrics, which the commit sums over all ranks."""
        self._report_other_loss(batches)
        tokens = float(self._context.tokens_of(batches))
        return self.metrics.with_report({"tokens": tokens}, len(batches))

    def _report_other_loss(self, batches: Sequence[Batch]) -> None:
        """Report the first step whose loss needs the whole batch, before its vote. Any rank may see that."""
        if self._loss_differs or self._is_in_one_part:
            return
        difference = next(filter(None, map(self._port.loss_difference, batches)), "")
        if not difference:
            return
        counts = self._job_counts
        counts.were_needed = True
        # The counts of an absent group are read from its loader, without the changes that its ``train_step`` makes.
        may_be_changed = self._context.batch != "constant" and self._port.overrides_step
        is_repairable = counts.are_possible and self._port.counts_repair_loss and not may_be_changed
        if is_repairable and counts.are_due:
            return
        self._loss_differs = True
        remedy = LATE_COUNTS_REMEDY if is_repairable else WHOLE_BATCH_REMEDY
        self._context.report(Reservation(Code.LOSS_NEEDS_WHOLE_BATCH, difference), f"{difference}, {remedy}")

    @property
    def _is_in_one_part(self) -> bool:
        """Whether one call computes the whole step."""
        return self._full_micro_batches == 1

    def _record_outcome(self, outcome: StepOutcome) -> None:
        """Update the head, the token count and the metrics after a vote."""
        self._outcome = outcome
        if not outcome.refused:
            self._head = outcome.head
            # A group whose replay was rejected in this step has nothing to validate or save.
            self._catching_up = outcome.catching_up
        # All ranks of all groups advance by the same amount, which includes the tokens of every group.
        tokens = outcome.scalars.get("tokens", 0.0) if outcome.applied else 0.0
        tokens_per_rank = round(tokens / dist.get_world_size())
        self._add_tokens(tokens_per_rank, outcome.head.step)
        if outcome.contributed:
            self._report_short_step(outcome)
        self.metrics.finished(outcome, self._context.manager.quorum_id())

    def _report_short_step(self, outcome: StepOutcome) -> None:
        """Give the verdict a reservation at the first step that this process applies with a part of the batch."""
        present = outcome.micro_batches or outcome.contributors
        is_short = outcome.applied and present < self._full_micro_batches
        if self._was_short or not is_short:
            return
        self._was_short = True
        advice = ""
        if self._context.batch == "elastic":
            advice = ' (the default, fault_tolerance.batch = "constant", keeps it whole)'
        self._context.warn(
            f"step {outcome.head.step} had only {present} of the {self._full_micro_batches} parts of the global batch, so the "
            f"model differs from that of an undisturbed run{advice}",
            reservation=Reservation(Code.SHORT_STEPS, f"steps lacked a part of the global batch{advice}"),
        )

    def _add_tokens(self, tokens: int, step: int) -> None:
        """Add to the token count. With a token budget, also move torchtitan's final step to match the tokens left."""
        before = self._state.tokens
        self._state.tokens = before + tokens
        self._port.tokens = self._state.tokens
        if self._budget is not None:
            left = self._budget.steps_left(before + tokens)
            # The schedule follows the tokens too, so a short step may not advance it.
            self._schedule_steps = self._budget.steps_left(before) - left
            self._port.total_steps = step + left

    # --- after the vote -----------------------------------------------------------------------------------------------

    @property
    def shows_nonfinite(self) -> bool:
        """See ``StepMode``."""
        is_applied = self._outcome is not None and self._outcome.applied
        return is_applied and not job_of(self._context.manager).step.calls.average_is_finite

    def job_loss(self) -> float:
        """See ``StepMode``."""
        assert self._outcome is not None
        loss = self._mean_of(self._outcome) if self._outcome.applied else 0.0
        return loss if math.isfinite(loss) or self.shows_nonfinite else 0.0

    def loss_metrics(self) -> Mapping[str, float]:
        """See ``StepMode``."""
        return self._losses.of_result

    def step_optimizers(self, step: Callable[[], object]) -> None:
        """Apply the averaged gradients if the step was committed. A group that is catching up records them instead."""
        if self._outcome is None:
            raise ConfigError(
                "the trainer steps its optimizers before the groups have voted: its train_step must first call"
                " forward_backward_step gradient_accumulation_steps times (with torchtitan 0.4,"
                " engine.forward_backward once)."
            )
        if self._outcome.applied:
            self._statistics.update_begins()
            optimizers = list(self._port.optimizers)
            present = self._outcome.micro_batches or self._outcome.contributors
            fraction = present / self._full_micro_batches
            with scaled_rates(optimizers, self._options.lr_factor(fraction)):
                # Replay the container's stock step with its hooks, because its ``step`` attribute would call this method.
                self._context.manager.record_or_step(optimizers, step, cast(Any, CheckedContainer(step)))

    def step_schedulers(self, step: Callable[[], object]) -> None:
        """See ``StepMode``."""
        if self._outcome is not None and self._outcome.applied:
            for _ in range(self._schedule_steps):
                step()

    def end(self) -> None:
        """See ``StepMode``."""
        self._statistics.step_ended()
        self._port.completed_steps = self._context.manager.current_step()
        self._port.tokens = self._state.tokens
        self._state.keep_accumulation()
        if self.counts:
            self._cuts.step_ended()
        if self.counts and self._has_taken_late:
            self._report_unfollowed(
                "the trainer's step has taken batches after its backward",
                "when the position in the data was committed. Skip them in microbatch_generator or in the loader",
            )

    @property
    def _has_taken_late(self) -> bool:
        """Whether the trainer has taken batches since the commit."""
        return not self._catching_up and bool(self._reader.batches.given)

    @property
    def counts(self) -> bool:
        """See ``StepMode``."""
        return self._outcome is not None and not self._outcome.refused

    def losses_to_log(self, own: float) -> dict[str, float]:
        """See ``StepMode``."""
        return {**self._losses.values, MEAN_LOSS: self.mean_loss(own)}

    def mean_loss(self, own: float) -> float:
        """Return the mean over the groups that contributed, weighted by their tokens unless ``weighting`` is "equal"."""
        outcome = self._outcome
        if outcome is not None and not outcome.contributors:
            return math.nan  # The step was skipped, and ``own`` has been made finite.
        if outcome is None or "loss" not in outcome.scalars:
            return own
        # A user's ``train_step`` may divide by another number than the valid tokens.
        if self._weighs_tokens and self._losses.values and not self._port.overrides_step:
            return self._losses.values[MEAN_LOSS]
        return self._mean_of(outcome)

    def _mean_of(self, outcome: StepOutcome) -> float:
        """Return the mean loss in the scalars of an applied step."""
        if not self._weighs_tokens:
            return outcome.scalars["loss"] / outcome.contributors
        return outcome.scalars["loss_sum"] / outcome.scalars.get("loss_weight", outcome.total_weight)

    def may_save(self) -> bool:
        """See ``StepMode``."""
        return self.counts and not self._catching_up

    def head(self) -> Head:
        """See ``StepMode``."""
        return self._head

    # --- the end ------------------------------------------------------------------------------------------------------

    def end_of_training(self) -> None:
        """Let a joiner that is still catching up load the state that it has fetched."""
        if self._catching_up:
            self._catching_up = self._context.manager.start_step().catching_up

    def close(self) -> None:
        """Do nothing, because the trainer closes its own dataloader."""


def main_count(divisor: float | torch.Tensor) -> float:
    """Return the number by which the main loss is divided. A tensor has one for each objective."""
    return float(divisor.reshape(-1)[0] if isinstance(divisor, torch.Tensor) else divisor)


def lay_out_gradient(parameter: torch.Tensor) -> None:
    """Redistribute a gradient to the placements of its parameter.

    Tensor parallelism without FSDP leaves some gradients as partial sums, which the optimizer would redistribute in
    its step. All ranks of a group run the same backward, so any collective that this needs runs in the same order
    on each.
    """
    gradient = parameter.grad
    if (
        isinstance(gradient, DTensor)
        and isinstance(parameter, DTensor)
        and gradient.placements != parameter.placements
    ):
        with torch.no_grad():
            parameter.grad = gradient.redistribute(placements=parameter.placements)


def compared_layout(parameters: Sequence[tuple[str, torch.Tensor]], plain_are_replicated: bool) -> Layout:
    """Return a layout that averages nothing, and warns if the copies that HSDP, DDP or TP keep within a group differ."""
    plain_peers = "all" if plain_are_replicated else ""
    copies: list[Copy] = []
    for name, tensor in parameters:
        peers = replicas_of(tensor) if isinstance(tensor, DTensor) else plain_peers
        if peers:
            copies.append(Copy(name, tensor, peers, strict=False))
    return Layout(copies=copies)
