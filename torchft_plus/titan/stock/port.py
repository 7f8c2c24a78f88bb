"""The part of ``TrainerPort`` that is the same in all supported versions of torchtitan."""

from __future__ import annotations

import itertools
import math
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, SupportsFloat

import torch

from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.metrics.combining import MAX_LOSS, MEAN_LOSS
from torchft_plus.titan.stock.added_checkpoints import OPTIONS, AddedCheckpoints
from torchft_plus.titan.stock.checkpoints import StockCheckpoints
from torchft_plus.titan.stock.event_logger import add_event_logger
from torchft_plus.titan.stock.user_state import UserState
from torchft_plus.titan.stock.validator import DividedValidator
from torchft_plus.titan.stock.weights import are_stock, is_overridden
from torchft_plus.titan.training.data import Batch
from torchft_plus.titan.training.port import CheckpointPort, Events, Layout, TrainerPort


class StockPort(TrainerPort):
    """See ``TrainerPort``. Each version's subclass implements the rest.

    Args:
        plugin: The validated configuration.
        trainer: torchtitan's trainer, completely built.
        engine: The object that holds the models, the device and the token count. Before 0.4 it is the trainer.
        optim: The object that holds the optimizers and schedulers.
        dims: torchtitan's description of the parallelism.
        data_mesh: The name of the mesh of ranks that read different data.
        training: The ``training`` table of torchtitan's config.
        checkpointer: torchtitan's checkpoint manager, or None if checkpoints are disabled.
    """

    def __init__(
        self,
        plugin: TitanConfig,
        trainer: Any,
        *,
        engine: Any,
        optim: Any,
        dims: Any,
        data_mesh: str,
        training: Any,
        checkpointer: Any,
    ) -> None:
        self._trainer = trainer
        self._engine = engine
        self._optim = optim
        self._training = training
        self._checkpointer = checkpointer
        self.is_stock = are_stock([trainer, engine])
        self.overrides_step = is_overridden(trainer, "train_step")
        self.overrides_backward = False
        self.normalizes_loss = True
        self.has_batch_loss = False
        self.device = engine.device
        self.model_parts = engine.model_parts
        self.loader = trainer.dataloader
        self.optimizers = optim.optimizers
        self.schedulers = optim.lr_schedulers
        self.layout = Layout(
            dp_replicate=dims.dp_replicate,
            dp_shard=dims.dp_shard,
            cp=dims.cp,
            tp=dims.tp,
            pp=dims.pp,
            has_loss=not dims.pp_enabled or engine.pp_has_last_stage,
            data_group=dims.get_mesh(data_mesh).get_group() if dims.dp_enabled else None,
        )
        self._write_timeout_s = plugin.fault_tolerance.busy_timeout_ms / 1000
        self.checkpoints = None
        if checkpointer is not None:
            self.checkpoints = StockCheckpoints(checkpointer, self._write_timeout_s)

    def add_checkpointer(self, folder: str) -> CheckpointPort:
        checkpointer = self._trainer.build_checkpointer(folder=folder, **OPTIONS)
        self.checkpoints = AddedCheckpoints(checkpointer, self._write_timeout_s)
        return self.checkpoints

    def close_added_checkpointer(self) -> None:
        if isinstance(self.checkpoints, AddedCheckpoints):
            self.checkpoints.close()

    @property
    def total_steps(self) -> int:
        return self._training.steps

    @total_steps.setter
    def total_steps(self, steps: int) -> None:
        self._training.steps = steps

    @property
    def tokens(self) -> int:
        return self._engine.ntokens_seen

    @tokens.setter
    def tokens(self, tokens: int) -> None:
        self._engine.ntokens_seen = tokens

    @property
    def accumulation_steps(self) -> int:
        return self._trainer.gradient_accumulation_steps

    @accumulation_steps.setter
    def accumulation_steps(self, steps: int) -> None:
        vars(self._trainer)["gradient_accumulation_steps"] = (
            steps  # An assignment would count as the trainer's.
        )

    def has_replaced_loader(self) -> bool:
        return self._trainer.dataloader is not self.loader

    @abstractmethod
    def run_step(self, step: int, batches: Iterator[Batch]) -> None: ...

    def preprocess(
        self, micro_batches: Sequence[Sequence[Batch]], counts: Sequence[torch.Tensor], valid_tokens: float
    ) -> None:
        """Do nothing, because before 0.4 each forward prepares its own inputs."""

    def warm_up(self, batch: Batch) -> None:
        with (
            # The second micro-batch adds to existing gradients, and needs the most memory. Later ones only repeat it.
            replaced(self._trainer, gradient_accumulation_steps=min(self.accumulation_steps, 2)),
            replaced(self.schedulers, step=lambda: None),
            replaced(self._trainer.metrics_processor, should_log=lambda step: False),
        ):
            self.run_step(1, itertools.repeat(batch))
        self._optim.optimizers.zero_grad(set_to_none=True)
        self.completed_steps = 0
        self.tokens = 0

    def set_schedule_step(self, steps: int) -> None:
        """Move the schedulers to ``steps`` at once, which works because they are functions of the step (``LambdaLR``)."""
        for scheduler in self._optim.lr_schedulers.schedulers:
            scheduler.last_epoch = steps
            scheduler._step_count = steps + 1
            pairs = zip(scheduler.base_lrs, scheduler.lr_lambdas, strict=True)
            rates = [base * factor(steps) for base, factor in pairs]
            scheduler._last_lr = rates
            for group, rate in zip(scheduler.optimizer.param_groups, rates, strict=True):
                if isinstance(group["lr"], torch.Tensor):
                    group["lr"].fill_(rate)
                else:
                    group["lr"] = rate

    def is_logged(self, step: int) -> bool:
        return self._trainer.metrics_processor.should_log(step)

    def take_loss_metrics(self) -> Mapping[str, torch.Tensor]:
        return {}

    def count_throughput(self, tokens: int) -> None:
        self._trainer.metrics_processor.ntokens_since_last_log += tokens

    def intercept(self, events: Events) -> None:
        """Redirect the optimizers, schedulers, checkpointer, log and validator to ``events``.

        Instances are patched rather than classes, so no other code is affected.
        """
        optimizers = self._optim.optimizers
        schedulers = self._optim.lr_schedulers
        update = self._update(optimizers.step)
        step_schedulers = schedulers.step
        optimizers.step = lambda: events.step_optimizers(update)
        schedulers.step = lambda: events.step_schedulers(step_schedulers)
        if self._checkpointer is not None:
            self._checkpointer.load = lambda step=-1: events.load_checkpoint(step)
            self._checkpointer.save = lambda curr_step, last_step=False: events.save_checkpoint(
                curr_step, last_step
            )
        add_event_logger(self._trainer.metrics_processor, self, lambda: events.manager.events)
        self._intercept_log(events)
        if hasattr(self._trainer, "validator"):
            validations = self._trainer.ft_session.validations
            DividedValidator(self._trainer.validator, self, events, validations).intercept()

    def _intercept_log(self, events: Events) -> None:
        processor = self._trainer.metrics_processor
        processor.log = committed_log(processor.log, processor, events)

    def _update(self, step_optimizers: Callable[[], object]) -> Callable[[], object]:
        """Return the function that applies one step's gradients. A joiner replays it for each recorded step."""
        return step_optimizers

    def register_state(self, manager: Manager) -> None:
        owners = [self._trainer]
        if self._engine is not self._trainer:
            owners.append(self._engine)
        for owner in owners:
            if hasattr(owner, "register_shared_state"):  # A user's subclass may have its own state.
                owner.register_shared_state(manager.state)
        UserState(self, self._trainer, self._engine, self._optim, self._checkpoint_entries).register(manager)

    def _checkpoint_entries(self) -> Mapping[str, Any]:
        if self._checkpointer is None:
            return getattr(self._engine, "ft_extra_states", {})
        return self._checkpointer.states

    def release_graphs(self) -> None:
        """Free the graphs that an interrupted pipeline holds, because the garbage collector cannot traverse them."""
        if (schedule := getattr(self._engine, "pp_schedule", None)) is None:
            return
        for part in self._engine.model_parts:
            if hasattr(part, "reset_iter_state"):
                part.reset_iter_state()
        stages = getattr(schedule, "_stages", [getattr(schedule, "_stage", None)])
        for holder in (*filter(None, stages), schedule):  # The schedule has the losses of the micro-batches.
            vars(holder).clear()


def committed_log(log: Callable[..., None], processor: Any, events: Events) -> Callable[..., None]:
    """Wrap ``log`` of the metrics processor, so that it logs only committed steps, with the values of the whole run."""

    def log_committed(
        step: int, global_avg_loss: SupportsFloat, global_max_loss: SupportsFloat, *rest: Any, **named: Any
    ) -> None:
        own_loss = float(global_avg_loss)
        own_largest = float(global_max_loss)
        grad_norm = rest[0] if rest else named.get("grad_norm", 0.0)
        # torchtitan was given zero for each rank's loss that is not finite. Only the group's norm still shows that.
        if math.isnan(grad_norm):
            own_loss = math.nan
        if (values := events.values_to_log(own_loss)) is None:
            return
        loss = values.pop(MEAN_LOSS)
        # With context parallelism, torchtitan's own maximum can be below its mean.
        fallback = own_largest if loss == own_loss else max(loss, own_largest)
        largest = values.pop(MAX_LOSS, fallback)
        # torchtitan divides by the number of batches read since the last log, which may be zero.
        if not processor.data_loading_times:
            processor.data_loading_times.append(0.0)
        more = {**(named.pop("extra_metrics", None) or {}), **values}
        log(step, loss, largest, *rest, extra_metrics=more, **named)

    return log_committed
