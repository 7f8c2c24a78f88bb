"""How torchtitan's steps map to protocol steps: the ``StepMode`` interface, and the mode that averages gradients."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Protocol

import torch
import torch.distributed as dist

from lighthouse.common.messages import Head
from torchft_plus.config.strict_table import ConfigError
from torchft_plus.manager.training.outcome import StepOutcome, StepPlan
from torchft_plus.state.joiner.collective import CheckedContainer
from torchft_plus.titan.seam import gradient_reducer
from torchft_plus.titan.training.data import Batch
from torchft_plus.titan.training.experts import ExpertBalance
from torchft_plus.titan.training.gradients import IGNORE_INDEX, lay_out_gradient, may_change_after_hooks
from torchft_plus.titan.training.metrics import FaultToleranceMetrics
from torchft_plus.titan.training.optimizers import container_may_be_collective
from torchft_plus.titan.training.replicas import ReplicaCheck
from torchft_plus.titan.training.smaller_batches import TokenBudget, scaled_rates
from torchft_plus.titan.training.state import TrainingState


class StepMode(Protocol):
    """Coordinates a trainer's steps. ``FaultTolerantMixin`` calls these methods in this order, on the training thread."""

    steps_per_commit: int
    """The number of torchtitan steps per committed protocol step."""
    shares: int
    """The number of parts that the data is split into across groups, before each group's ranks split it further."""
    metrics: FaultToleranceMetrics

    def prepare(self) -> None:
        """Called after the trainer is built and before any checkpoint is loaded."""
        ...

    def join(self, manager: Any) -> None:
        """Register with the Manager. Called after any checkpoint has been loaded."""
        ...

    def start(self) -> None:
        """Start a torchtitan step: set the trainer's step number and data position."""
        ...

    @property
    def catching_up(self) -> bool:
        """Whether this step skips the forward and the backward."""
        ...

    def stand_ins(self) -> Iterator[Batch] | None:
        """Return placeholder batches for torchtitan's ``train_step``, or None if it should get real ones."""
        ...

    def backward_ended(self) -> None:
        """Called after the last micro-batch of the step."""
        ...

    def step_optimizers(self, step: Callable[[], Any]) -> None:
        """Called instead of the optimizers' ``step``."""
        ...

    def step_schedulers(self, step: Callable[[], Any]) -> None:
        """Called instead of the schedulers' ``step``. This is the last state change in a step."""
        ...

    def end(self) -> None:
        """Set the trainer's ``step`` and ``ntokens_seen``. Called when the step ends, even after an error."""
        ...

    @property
    def counts(self) -> bool:
        """Whether this step may be logged, checkpointed and validated."""
        ...

    def mean_loss(self, own: float) -> float:
        """Return the loss to log, given the loss ``own`` that torchtitan computed."""
        ...

    def head_to_save(self) -> Head | None:
        """Return the head that a checkpoint would hold now, or None if this group is not the writer."""
        ...

    def head(self) -> Head:
        """Return the head of this process's last commit."""
        ...

    def end_of_training(self) -> None:
        """Called after the last step."""
        ...


class GradientSteps:
    """The ``StepMode`` that averages gradients and commits every step. A refused step changes nothing.

    Args:
        trainer: The ``FaultTolerantMixin``.
    """

    steps_per_commit = 1

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._outcome: StepOutcome | None = None
        self._catching_up = False
        self._head = Head()
        self._state = TrainingState(trainer.lr_schedulers)
        self._experts = ExpertBalance(trainer.model_parts)
        self.metrics = FaultToleranceMetrics(trainer)
        self.shares: int = trainer.share.size
        self._options = trainer.plugin.fault_tolerance.batching
        self._budget: TokenBudget | None = None
        self._replicas: ReplicaCheck
        self._schedule_steps = 1
        """The number of scheduler steps for the committed step."""

    def prepare(self) -> None:
        """See ``StepMode``."""

    def join(self, manager: Any) -> None:
        """See ``StepMode``."""
        trainer = self._trainer
        self._state.tokens = trainer.ntokens_seen
        parameters: list[tuple[str, torch.nn.Parameter]] = []
        for index, part in enumerate(trainer.model_parts):
            manager.state.register_module(f"model_{index}", part)
            parameters += [(f"{index}.{n}", p) for n, p in part.named_parameters() if p.requires_grad]
        for _, parameter in parameters:
            parameter.register_post_accumulate_grad_hook(lay_out_gradient)  # before the reducer's hooks
        for index, optimizer in enumerate(trainer.optimizers):
            manager.state.register_optimizer(f"optimizer_{index}", optimizer)
        manager.state.register_values("titan", self._state.get, self._state.set)
        manager.attach(gradient_reducer(parameters, may_change_after_hooks(trainer)))
        only_replicates = 1 < trainer.parallel_dims.dp_replicate == dist.get_world_size()
        self._replicas = ReplicaCheck(manager, parameters, only_replicates, trainer.device)
        self._experts.join(manager, trainer.optimizers)
        manager.state.steps_are_collective = container_may_be_collective(trainer.optimizers)
        self._join_data(manager)
        if self._options.budget == "tokens":
            training = trainer.training_config
            rows = self.shares * trainer.gradient_accumulation_steps * training.local_batch_size
            labels = torch.empty(rows, training.seq_len, device="meta")
            self._budget = TokenBudget(training.steps, trainer.tokens_of(labels))
            self._add_tokens(0, trainer.step)

    def _join_data(self, manager: Any) -> None:
        manager.add_reader(self._trainer.reader)

    def start(self) -> None:
        """See ``StepMode``."""
        trainer, manager = self._trainer, self._trainer.manager
        self._outcome = None
        plan = self._start_step()
        self._catching_up = plan.catching_up
        self._replicas.step_begins()
        if plan.caught_up:
            self._head = manager.head()
        self.metrics.started(plan.catching_up, time.monotonic())
        trainer.step = manager.current_step() + 1

    def _start_step(self) -> StepPlan:
        manager = self._trainer.manager
        if not self._catching_up:
            self._weigh()
        plan = manager.start_step()
        if plan.caught_up and self._weigh():
            plan = manager.start_step()  # restart the step, since its batches are known only now
        if not plan.catching_up:
            self._trainer.reader.seek()
        return plan

    def _weigh(self) -> bool:
        """Weight this group's gradient by its token count, if configured. Returns whether it did."""
        trainer = self._trainer
        if trainer.plugin.fault_tolerance.weighting != "tokens":
            return False
        trainer.reader.seek()
        trainer.manager.set_weight(valid_tokens(trainer, trainer.batches.prefetch(trainer.batches_per_step)))
        return True

    @property
    def catching_up(self) -> bool:
        """See ``StepMode``."""
        return self._catching_up

    def stand_ins(self) -> Iterator[Batch] | None:
        """See ``StepMode``."""
        return self._trainer.batches.stand_ins() if self._catching_up else None

    def backward_ended(self) -> None:
        """Average gradients across groups, vote, and record the outcome."""
        outcome = self._outcome = self._finish_step()
        self._replicas.step_finished(outcome)
        if not outcome.refused:
            # A group whose replay was rejected in this step has nothing to validate or save.
            self._head, self._catching_up = outcome.head, outcome.catching_up
        # All ranks of all groups advance by the same amount, which includes the tokens of every group.
        self._add_tokens(round(outcome.scalars.get("tokens", 0.0) / dist.get_world_size()), outcome.head.step)
        self.metrics.finished(outcome, self._trainer.manager.quorum_id())

    def _finish_step(self) -> StepOutcome:
        trainer = self._trainer
        if self._catching_up:
            return trainer.manager.finish_step(scalars=self._scalars((), {}), positions={})
        positions = {trainer.position_name: trainer.batches.position}
        # Reading the loss waits for the device, which the metrics count as computing.
        scalars = {"loss": rank_loss(trainer, trainer.losses)} | self._scalars(
            trainer.batches.given, positions
        )
        outcome = trainer.manager.finish_step(scalars=scalars, positions=positions)
        if not outcome.refused:
            trainer.batches.commit()
        return outcome

    def _scalars(self, batches: Sequence[Batch], positions: Mapping[str, int]) -> dict[str, float]:
        tokens = float(sum(self._trainer.tokens_of(labels) for _, labels in batches))
        return self.metrics.with_report({"tokens": tokens}, positions) | self._replicas.scalars()

    def _add_tokens(self, tokens: int, step: int) -> None:
        """Add to the token count. With a token budget, also move torchtitan's final step to match the tokens left."""
        before = self._state.tokens
        self._trainer.ntokens_seen = self._state.tokens = before + tokens
        if self._budget is not None:
            left = self._budget.steps_left(before + tokens)
            self._schedule_steps = self._budget.steps_left(before) - left
            self._trainer.training_config.steps = step + left

    def step_optimizers(self, step: Callable[[], Any]) -> None:
        """See ``StepMode``."""
        if self._outcome is None:
            raise ConfigError(
                "the trainer steps its optimizers before the groups have voted: its train_step must call"
                " forward_backward_step gradient_accumulation_steps times first."
            )
        if self._outcome.applied:
            self._experts.find_moves()
            optimizers = list(self._trainer.optimizers)
            share = (self._outcome.micro_batches or self._outcome.contributors) / self.shares
            with scaled_rates(optimizers, self._options.lr_factor(share)):
                # Replay the container's stock step with its hooks, because its ``step`` attribute would call this
                # method.
                self._trainer.manager.record_or_step(optimizers, step, CheckedContainer(step))

    def step_schedulers(self, step: Callable[[], Any]) -> None:
        """See ``StepMode``."""
        if self._outcome is not None and self._outcome.applied:
            for _ in range(self._schedule_steps):
                step()

    def end(self) -> None:
        """See ``StepMode``."""
        self._trainer.step = self._trainer.manager.current_step()
        self._trainer.ntokens_seen = self._state.tokens

    @property
    def counts(self) -> bool:
        """See ``StepMode``."""
        return self._outcome is not None and not self._outcome.refused

    def mean_loss(self, own: float) -> float:
        """Mean over the groups that contributed."""
        outcome = self._outcome
        if outcome is None or not outcome.contributors or "loss" not in outcome.scalars:
            return own
        return outcome.scalars["loss"] / outcome.contributors

    def head_to_save(self) -> Head | None:
        """See ``StepMode``."""
        if not self.counts or self._catching_up or self._trainer.manager.participating_rank() != 0:
            return None
        return self.head()

    def head(self) -> Head:
        """See ``StepMode``."""
        return self._head

    def end_of_training(self) -> None:
        """Let a joiner that is still catching up load the state that it has fetched."""
        if self._catching_up:
            self._catching_up = self._trainer.manager.start_step().catching_up


def valid_tokens(trainer: Any, batches: Sequence[Batch]) -> float:
    """The tokens that count in the loss, summed over the data-parallel ranks of the group. Collective."""
    tokens = torch.stack([(labels != IGNORE_INDEX).sum() for _, labels in batches]).sum().to(trainer.device)
    if trainer.parallel_dims.dp_enabled:
        dist.all_reduce(tokens, group=trainer.parallel_dims.get_mesh("batch").get_group())
    return float(tokens)


def loss_share(trainer: Any) -> float:
    """Return the weight of this rank's loss in its group's. Tensor-parallel ranks hold the same loss."""
    dims = trainer.parallel_dims
    return 0.0 if dims.pp_enabled and not trainer.pp_has_last_stage else 1 / dims.tp


def rank_loss(trainer: Any, losses: Sequence[torch.Tensor]) -> float:
    """What this rank adds to its group's mean loss."""
    return float(torch.sum(torch.stack(list(losses)))) * loss_share(trainer) if losses else 0.0
