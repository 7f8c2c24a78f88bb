"""The ``TrainerPort`` of torchtitan 0.4. A batch is a ``TrainingMicrobatch``."""

from __future__ import annotations

import copy
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.stateful import Stateful
from torchtitan.components.data.loader import DataloaderExhaustedError, GrainDataLoader
from torchtitan.distributed import utils as dist_utils
from torchtitan.models.common.aux_loss import AuxLoss

from torchft_plus.core.device.copies import to_device
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.titan.metrics.combining import is_extreme
from torchft_plus.titan.stock.port import StockPort
from torchft_plus.titan.stock.weights import are_stock, is_overridden, is_wrapped
from torchft_plus.titan.training.data import Batch
from torchft_plus.titan.training.port import OF_RESULT, Events, Loader
from torchft_plus.titan.training.session import Session
from torchft_plus.titan.v04.batch_losses import BatchLosses
from torchft_plus.titan.v04.deferred_reduction import reduction_left_to_next
from torchft_plus.titan.v04.loader_state import LoaderState, from_stock

ValueOf = Callable[[Any, str], Any]
"""``value_of`` of the installed version's class."""


class Port(StockPort):
    """See ``TrainerPort``.

    Args:
        session: The session that will use this port.
        trainer: The ``FaultTolerantTrainer``, completely built.
        value_of: Reads the config's keys.
    """

    def __init__(self, session: Session, trainer: Any, value_of: ValueOf) -> None:
        engine = trainer.engine
        training = trainer.config.training
        super().__init__(
            session.plugin,
            trainer,
            engine=engine,
            optim=engine.optim,
            dims=engine.parallelism_context,
            data_mesh="dp",
            training=training,
            checkpointer=getattr(engine, "checkpointer", None),
        )
        self._session = session
        self._value_of = value_of
        self._processor = trainer.metrics_processor
        modules = (module for part in self.model_parts for module in part.modules())
        self._aux_losses: list[Any] = [module for module in modules if isinstance(module, AuxLoss)]
        self._taken_aux: dict[str, torch.Tensor] = {}
        """The auxiliary losses of the running step, as of the last ``take_loss_metrics``."""
        self._batch_losses = BatchLosses(engine.model_config, trainer.config.dataloader)
        self.has_batch_loss = self._batch_losses.may_differ
        self.overrides_backward = is_overridden(engine, "forward_backward")
        self.wraps_backward = is_wrapped(engine, "forward_backward")
        self.backward: Callable[..., Any]
        """The ``forward_backward`` that computes the running step: torchtitan's, or a user's that replaces it."""
        self.counts_repair_loss = self._batch_losses.needs_only_counts
        self.may_skip_update = is_overridden(engine, "optim_step") or not are_stock([engine.optim])
        self.shows_loss_metrics = self.overrides_step or self.overrides_backward
        self._loss_metrics: list[dict[str, torch.Tensor]] = []
        """Those that the loss has returned for each batch of the last backward."""
        self._computed_tokens = 0
        """What the running attempt has added to the throughput."""
        self._finite_norm: torch.Tensor | None = None
        """What torchtitan was given in place of ``grad_norm``."""
        self.grad_norm: torch.Tensor | None = None
        """The last gradient norm, before it was made finite."""
        self.exhausted = DataloaderExhaustedError
        self.has_global_batch = training.num_tokens_per_train_step > 0
        self.pipeline_batches = trainer.num_pp_microbatches
        self.micro_batch_tokens = self.tokens_of(None) * self.pipeline_batches
        self.token_copies = self.layout.tp * self.layout.pp
        self.defers_reduction = value_of(trainer.config, "parallelism.fsdp_defer_gradient_reduction")
        # A user's model may draw random numbers for its inputs, so it gets them under each micro-batch's seed.
        is_known = self.is_stock and are_stock(self.model_parts)
        is_lazy = value_of(trainer.config, "training.preprocess_microbatch_groups_lazily")
        self._preprocesses_ahead = is_known and not is_lazy
        self._preprocessed: dict[int, Any] = {}
        """The model's inputs for the micro-batches that ``accumulate`` has yet to compute, by their ``id``."""
        self._sharded_parameters = [parameter for part in self.model_parts for parameter in part.parameters()]
        """The parameters that receive the reduced gradients. While a reduction is deferred, the models list gathered copies."""

    @property
    def completed_steps(self) -> int:
        return self._engine.num_completed_steps

    @completed_steps.setter
    def completed_steps(self, steps: int) -> None:
        self._engine.num_completed_steps = steps

    # --- data --------------------------------------------------------------------------------------------------------

    def timed(self, batches: Iterable[Batch]) -> Iterator[Batch]:
        """Yield ``batches`` through the trainer's generator, and undo its count of their tokens.

        ``compute`` counts them instead, because a step first resets the count, and its batches may be prefetched.
        """
        for batch in self._trainer.microbatch_generator(batches):
            self._processor.ntokens_since_last_log -= self._training.num_tokens_per_microbatch_per_dp_rank
            yield batch

    def loader_state(self, loader: Loader) -> Stateful:
        return LoaderState(loader)

    def stock_loader_state(self, read: Callable[[Any], Any], rank: int, ranks: int) -> dict[str, Any] | None:
        loader: Any = self.loader
        if loader.__class__.state_dict is not GrainDataLoader.state_dict:
            return None
        state = copy.deepcopy(loader.state_dict())
        own_key = next(key for key in state if key.startswith("dp_rank_"))
        template = state.pop(own_key)
        return from_stock(state | {"dp_world_size": ranks, f"dp_rank_{rank}": read(template)})

    def loader_format(self) -> str:
        return type(self.loader).__name__

    def may_reuse_memory(self, loader: Loader) -> bool:
        """Return False for Grain's loader, which reads ahead in the stock job too."""
        return type(loader) is not GrainDataLoader

    def close_loader(self, loader: Any) -> None:
        loader.close()

    def tokens_of(self, batch: Batch) -> int:
        return self._training.num_tokens_per_microbatch_per_dp_rank // self.layout.cp

    def token_counts_of(self, batch: Any) -> torch.Tensor:
        return torch.cat([batch.loss_token_counts.reshape(-1), batch.routing_token_counts.reshape(-1)])

    # --- steps -------------------------------------------------------------------------------------------------------

    def run_step(self, step: int, batches: Iterator[Batch]) -> None:
        """Undo what an earlier attempt has left in the trainer's counters, and run its own ``train_step``."""
        self.completed_steps = step - 1
        # The log divides by the steps since this one, and a DiLoCo window may be repeated.
        if self._processor.step_last_log is not None:
            self._processor.step_last_log = min(self._processor.step_last_log, step - 1)
        self.forget_backwards()
        self._trainer.stock_train_step(batches)

    def drop_attempt(self) -> None:
        self._processor.ntokens_since_last_log -= self._computed_tokens
        self.forget_backwards()
        self._optim.zero_grad()

    def forget_backwards(self) -> None:
        """Clear what earlier backwards have counted."""
        self._computed_tokens = 0
        for (
            loss
        ) in self._aux_losses:  # Only an optimizer step clears them, and a refused or skipped step has none.
            loss._reset_accumulators()
        self._taken_aux = {}

    def preprocess(
        self, micro_batches: Sequence[Sequence[Batch]], counts: Sequence[torch.Tensor], valid_tokens: float
    ) -> None:
        """Build the model's inputs now, because varlen attention would wait for the device between two micro-batches."""
        self._preprocessed = {}
        if not self._preprocesses_ahead:
            return
        for batches, row in zip(micro_batches, counts, strict=True):
            _, routing_counts = self._scaled_counts(batches[0], row, valid_tokens)
            self._preprocessed[id(batches)] = self._engine._preprocess_microbatch_groups(
                [list(batches)], global_routing_token_counts=routing_counts
            )

    def _scaled_counts(
        self, batch: Any, counts: torch.Tensor, valid_tokens: float
    ) -> tuple[torch.Tensor, torch.Tensor]:
        """Return the counts for the loss and for the routing, on the device, in proportion to ``valid_tokens``."""
        counts = counts.clamp(min=1).double()
        scaled = to_device((counts * valid_tokens / counts[0]).float(), self.device)
        # ``token_counts_of`` has joined the two. Only their shapes are used here, to take them apart again.
        for_loss, for_routing = scaled.tensor_split([batch.loss_token_counts.numel()])
        return for_loss.reshape(batch.loss_token_counts.shape), for_routing.reshape(
            batch.routing_token_counts.shape
        )

    def accumulate(
        self, batches: Sequence[Any], counts: torch.Tensor, valid_tokens: float, more_follow: bool
    ) -> torch.Tensor:
        """Run the forward and the backward of one micro-batch, and return its loss. See ``TrainerPort``.

        The result must not depend on which other micro-batches this group computes. The counts of routed tokens and of
        further objectives are therefore scaled like the valid tokens, and an auxiliary loss sees the expert counts of
        this micro-batch only.
        """
        loss_counts, routing_counts = self._scaled_counts(batches[0], counts, valid_tokens)
        inputs = self._preprocessed.pop(id(batches), None)
        for loss in self._aux_losses:
            logged = loss.instance_acc.clone()
            loss._reset_accumulators()
            loss.instance_acc.copy_(logged)
        replayer = self._replayer_for_next_backward()
        # A checked backward must leave gradients, or the next one would be checked too.
        defers = more_follow and replayer is None
        with (
            reduction_left_to_next(self._engine, self.defers_reduction) if defers else nullcontext(),
            nullcontext()
            if inputs is None
            else replaced(self._engine, _preprocess_microbatch_groups=lambda *_, **__: inputs),
            # These two are due once in a step, and have run.
            replaced(self._optim, zero_grad=lambda **_: None),
            replaced(self._engine.garbage_collector, run=lambda step: False),
            replaced(self._engine, sdc_replayer=replayer),
        ):
            return self.compute(
                microbatch_groups=[list(batches)],
                global_loss_token_counts=loss_counts,
                global_routing_token_counts=routing_counts,
            ).loss

    def compute(self, *, microbatch_groups: list[list[Any]], **named: Any) -> Any:
        """Call ``backward``, and keep what is logged of it."""
        batches = sum(map(len, microbatch_groups))
        tokens = batches * self._training.num_tokens_per_microbatch_per_dp_rank
        self._processor.ntokens_since_last_log += tokens
        self._computed_tokens += tokens
        result = self.backward(microbatch_groups=microbatch_groups, **named)
        self._loss_metrics = [metrics for group in result.loss_metrics for metrics in group]
        return result

    def _replayer_for_next_backward(self) -> Any:
        """Return the SDC replayer, unless there are gradients: it can check only a backward that starts without any."""
        replayer = self._engine.sdc_replayer
        if replayer is None or any(parameter.grad is not None for parameter in self._sharded_parameters):
            return None
        return replayer

    def take_loss_metrics(self) -> Mapping[str, torch.Tensor]:
        is_wanted = self.shows_loss_metrics or self.logs_loss_metrics
        return self._take_aux_losses() | (self._metrics_of_result() if is_wanted else {})

    def _metrics_of_result(self) -> dict[str, torch.Tensor]:
        """Combine the numbers that the loss has returned. torchtitan expects a mean to be divided like the loss."""
        terms: dict[str, list[torch.Tensor]] = {}
        for metrics in self._loss_metrics:
            for name, value in metrics.items():
                if value.numel() == 1:
                    terms.setdefault(OF_RESULT + name, []).append(local_part(value).reshape(()))
        combined: dict[str, torch.Tensor] = {}
        for name, values in terms.items():
            stacked = torch.stack(values)
            if is_extreme(name):
                combined[name] = stacked.max() if name.endswith("/max") else stacked.min()
            else:
                combined[name] = stacked.sum() * self.layout.loss_share
        return combined

    def _take_aux_losses(self) -> dict[str, torch.Tensor]:
        """Return what the last backward has added to each auxiliary loss.

        torchtitan sums an auxiliary loss over its mesh and the pipeline's stages, and averages it over the layers.
        """
        totals: dict[str, Any] = {}
        for loss in self._aux_losses:
            mesh = self._engine.parallelism_context.get_optional_mesh(loss.reduce_mesh)
            mesh_size = 1 if mesh is None else mesh.size()
            copies = dist.get_world_size() / self.layout.pp / mesh_size
            layers = AuxLoss._group_counts[loss.reduce_mesh, loss.metric_name]  # pyright: ignore[reportPrivateUsage]
            name = f"{loss.metric_name}/mean"
            totals[name] = totals.get(name, 0.0) + local_part(loss.instance_acc) / (copies * layers)
        before = self._taken_aux
        self._taken_aux = totals
        return {name: total - before.get(name, 0.0) for name, total in totals.items()}

    def uncomputed_result(self, batch: Any) -> dict[str, Any]:
        """Return the fields of a result besides the loss and its metrics, if the trainer's call has not computed ``batch``."""
        return {}

    def real_norm(self, norm: torch.Tensor) -> torch.Tensor:
        """Return the gradient norm that ``optim_step`` would have returned if it had not been made finite."""
        return self.grad_norm if self.grad_norm is not None and norm is self._finite_norm else norm

    def loss_difference(self, batch: Batch) -> str:
        return self._batch_losses.difference(batch)

    def set_schedule_step(self, steps: int) -> None:
        super().set_schedule_step(steps)
        for scheduler in self._optim.lr_schedulers.schedulers:
            scheduler.host_lrs = list(scheduler._last_lr)  # These are the rates that are logged.

    def gradients_change_late(self) -> bool:
        """Return True if a user's engine overrides the backward, because it may do anything afterwards."""
        kinds = type(self._engine).__mro__
        owners = [kind.__module__ for kind in kinds if any("forward_backward" in name for name in vars(kind))]
        return not all(owner.startswith(("torchtitan.training_engine", "torchft_plus.")) for owner in owners)

    # --- start and end ------------------------------------------------------------------------------------------------

    def intercept(self, events: Events) -> None:
        """Redirect the trainer's calls, and keep a gradient norm that is not finite from ending the process."""
        super().intercept(events)
        clipper = self._optim.gradient_clipper
        clip = clipper.clip_grad_norm_

        def clip_to_finite_norm(*arguments: Any, **named: Any) -> torch.Tensor:
            # torchtitan exits if the norm is not finite. An infinite norm clips the gradients to zero, and a DiLoCo
            # sync excludes a window with NaNs. Only a NaN that would reach the shared weights must stop the process.
            norm = clip(*arguments, **named)
            self.grad_norm = norm
            if self._session.trainer_step.shows_nonfinite:
                return norm
            outcome = self._session.manager.last_outcome
            reaches_weights = not self._session.windowed and outcome is not None and outcome.applied
            finite = norm.nan_to_num(nan=math.nan if reaches_weights else 0.0)
            self._finite_norm = finite
            return finite

        clipper.clip_grad_norm_ = clip_to_finite_norm

    def lower_timeouts(self) -> None:
        seconds = self._value_of(self._trainer.config, "comm.train_timeout_seconds")
        dist_utils.set_pg_timeouts(timedelta(seconds=seconds), self._engine.parallelism_context)

    # --- the EMA -----------------------------------------------------------------------------------------------------

    def _update(self, step_optimizers: Callable[[], object]) -> Callable[[], object]:
        """Move the EMA's step into the update, so that it follows replayed steps and no refused or skipped ones."""
        if (ema := self._optim.ema) is None:
            return step_optimizers
        step_ema = ema.step

        def average(step: int) -> None:
            step_ema(step)
            ema._maybe_wait_pending()  # Digests and donors read offloaded copies from host memory.

        def average_if_finite(step: int) -> None:
            if self.grad_norm is not None and self.grad_norm.isfinite():
                average(step)

        if self._session.windowed:
            # Each group averages its own weights. A sync resets weights that are not finite, but not their average.
            ema.step = average_if_finite
            return step_optimizers

        def update() -> None:
            step_optimizers()
            average(self._session.manager.current_step())

        ema.step = lambda step: None
        return update

    def register_state(self, manager: Manager) -> None:
        if self._engine.sdc_replayer is not None:
            self._engine.sdc_replayer.reset_schedule()  # A warm-up must not use up the checked steps.
        if self._optim.ema is not None:
            if self._session.windowed:
                manager.state.register_tensors(
                    "ema", self._ema_tensors, shared=False, changes_in_forward=True
                )
            else:
                manager.state.register_tensors("ema", self._ema_tensors, advanced_by_optimizer=True)
        super().register_state(manager)

    def _ema_tensors(self) -> dict[str, torch.Tensor]:
        return {
            f"{index}.{name}.{key}": average
            for index, part in enumerate(self._optim.ema.optimizers)
            for group in part.param_groups
            for name, tensor in zip(group.get("param_names", ()), group["params"], strict=True)
            for key, average in part.state[tensor]["ema_params"].items()
        }
