"""DiLoCo and LocalSGD for torchtitan: each trainer step is an inner step, and groups synchronize periodically."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist

from lighthouse.common.messages import Head
from torchft_plus.config.windows import WindowOptions
from torchft_plus.manager.training.outcome import StepOutcome
from torchft_plus.reduce.codec import codec
from torchft_plus.semi_sync.fragment import Fragment
from torchft_plus.semi_sync.outer_loop import OuterLoop
from torchft_plus.semi_sync.parts import register_rest
from torchft_plus.semi_sync.schedule import Schedule, timed_window
from torchft_plus.titan.training.fragments import plain_name, split
from torchft_plus.titan.training.metrics import FaultToleranceMetrics
from torchft_plus.titan.training.outer_state import OuterState
from torchft_plus.titan.training.state import align
from torchft_plus.titan.training.step_mode import rank_loss


class Windows:
    """The ``StepMode`` for windows of inner steps between syncs.

    The trainer's step is derived from the head, so that all groups have the same step and learning rate: committed
    syncs x window length + inner steps of the current window.

    Args:
        trainer: The ``FaultTolerantMixin``.
    """

    catching_up = False  # a group that lacks the state waits for it between two steps

    def __init__(self, trainer: Any) -> None:
        table = trainer.plugin.fault_tolerance.windows
        self._trainer = trainer
        self._schedule = Schedule(table.sync_steps, table.fragments, table.fragment_sync_delay)
        self.steps_per_commit = self._schedule.window
        self.metrics = FaultToleranceMetrics(trainer, self.steps_per_commit)
        self._fragments: list[Fragment] = []
        self._outer: OuterState | None = None
        self._loop: OuterLoop | None = None
        self._tokens = 0
        """torchtitan's ``ntokens_seen`` as of the last sync."""
        self._own_tokens = 0
        """Tokens that this rank has processed since it last contributed to a sync or received the other groups' state."""
        self._losses: list[torch.Tensor] = []
        """Losses since the last sync."""
        self._steps = 0
        """The number of inner steps that ``_losses`` covers."""
        self._partial = False
        """Whether the current window began between two syncs of the other groups, and so may not contribute."""
        self._seek = True
        self._writer: Head | None = None
        self._head = Head()
        self.shares: int = trainer.share.size

    @property
    def loop(self) -> OuterLoop:
        """The outer loop. Available once training has started."""
        assert self._loop is not None, "the loop is made when training starts"
        return self._loop

    # --- set-up ------------------------------------------------------------------------------------------------------

    def prepare(self) -> None:
        """Create the global copy of the weights, so that torchtitan can load a checkpoint into it."""
        trainer, table = self._trainer, self._trainer.plugin.fault_tolerance.windows
        named = [(n, p) for n, p in named_parameters(trainer.model_parts) if p.requires_grad]
        parameters = dict(named)
        for names in split(list(parameters), table.num_fragments, table.module_fqns_per_model_fragment):
            own = [(name, parameters[name]) for name in names]
            self._fragments.append(Fragment(own, outer_optimizer(table, own), table.fragment_update_alpha))
        self._outer = trainer.checkpoints.outer = OuterState(self._fragments)

    def join(self, manager: Any) -> None:
        """See ``StepMode``."""
        trainer, table = self._trainer, self._trainer.plugin.fault_tolerance.windows
        assert self._outer is not None, "prepare() comes first"
        for fragment in self._fragments:
            if self._outer.loaded:
                fragment.reset()  # start a new window at the last sync, even if saved mid-window
            else:
                fragment.copy_from_model()
        self._tokens = trainer.ntokens_seen
        self._loop = OuterLoop(
            manager,
            self._fragments,
            self._schedule,
            timed=timed_window(table.sync_seconds, table.sync_least_groups, table.sync_grace_seconds),
            codec=None if table.pseudo_gradient_codec is None else codec(table.pseudo_gradient_codec),
            error_feedback=table.error_feedback,
            syncs=trainer.training_config.steps // self.steps_per_commit,
            on_commit=self._committed,
        )
        register_rest(manager.state, trainer.model_parts)
        manager.state.register_values("titan", self._get, self._set)
        manager.add_reader(trainer.reader)

    def _get(self) -> dict[str, Any]:
        return {"tokens": self._tokens}

    def _set(self, values: dict[str, Any]) -> None:
        self._tokens = int(values["tokens"])

    # --- a step ------------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """See ``StepMode``. The first call joins the run."""
        trainer = self._trainer
        if self._seek:
            self._enter()
        if trainer.plugin.fault_tolerance.checkpoint_on_sigterm:
            trainer.manager.leave_if_told()  # The rest of the window may take longer than a preemption allows.
        trainer.step = self._step() + 1

    def _enter(self) -> None:
        """Join the run, before the first step."""
        began = time.monotonic()
        self.loop.open()
        if self.loop.joined:
            self.metrics.started(True, began)
        self.metrics.started(False, time.monotonic())
        self._take_over()

    def _take_over(self) -> None:
        """Resume from the global copy: seek to the committed data position, and reset the window's counters."""
        trainer = self._trainer
        self._seek = False
        if self._head != trainer.manager.head():  # Another group has written the checkpoints meanwhile.
            self._head, self._writer = trainer.manager.head(), None
        if trainer.manager.is_participating():  # The run may have ended while this group was catching up.
            trainer.reader.seek()
        self._partial = self.loop.joined
        self._own_tokens = 0
        self._clear_losses()
        align(trainer.lr_schedulers, self._step())

    def _step(self) -> int:
        return self._trainer.manager.current_step() * self.steps_per_commit + self.loop.inner_steps

    def stand_ins(self) -> None:
        """Return None, because every inner step is computed."""

    def backward_ended(self) -> None:
        """Do nothing, because inner gradients are not reduced across groups."""

    def step_optimizers(self, step: Callable[[], Any]) -> None:
        """See ``StepMode``."""
        step()

    def step_schedulers(self, step: Callable[[], Any]) -> None:
        """Step the schedulers, which ends the inner step, and synchronize if a sync is due."""
        trainer = self._trainer
        step()
        self._losses += trainer.losses
        self._steps += 1
        tokens = trainer.tokens_given()
        self._own_tokens += tokens
        trainer.batches.commit()
        positions = {trainer.position_name: trainer.batches.position}
        began = time.monotonic()
        outcome = self.loop.inner_step_done(lambda: self._scalars(positions), positions, float(tokens))
        if outcome is None:
            return
        if outcome.refused:
            self.metrics.finished(outcome, trainer.manager.quorum_id())
        if self.loop.joined:
            self.metrics.started(True, began)
            self.metrics.started(False, time.monotonic())
            self._take_over()
            return
        if self.loop.spoilt:
            # The window was not finite, so the inner optimizers' moments are not either, and we clear them.
            # We do not read its batches again, because they would give the same result.
            for optimizer in trainer.optimizers:
                optimizer.state.clear()
        elif self._partial and not outcome.contributed:
            self._take_over()
        self._partial = False
        self._clear_losses()
        align(trainer.lr_schedulers, self._step())

    def _scalars(self, positions: Mapping[str, int]) -> Mapping[str, float]:
        loss = rank_loss(self._trainer, self._losses) / max(self._steps, 1)
        return self.metrics.with_report({"loss": loss, "tokens": float(self._own_tokens)}, positions)

    def _clear_losses(self) -> None:
        self._losses.clear()
        self._steps = 0

    def _committed(self, outcome: StepOutcome) -> None:
        """Handle a committed sync. Called before any later command that could make this group's ranks diverge."""
        trainer = self._trainer
        self._head = outcome.head
        self._tokens += round(outcome.scalars.get("tokens", 0.0) / dist.get_world_size())
        self.metrics.finished(outcome, trainer.manager.quorum_id())
        if outcome.contributed:
            self._own_tokens = 0
        writes = not outcome.catching_up and trainer.manager.participating_rank() == 0
        self._writer = outcome.head if writes else None
        if outcome.head.step * self.steps_per_commit >= trainer.training_config.steps:
            self.loop.reset()  # all groups end with the same parameters

    def end(self) -> None:
        """See ``StepMode``."""
        self._trainer.step = self._step()
        self._trainer.ntokens_seen = self._tokens

    @property
    def counts(self) -> bool:
        """Always True: every inner step counts."""
        return True

    def mean_loss(self, own: float) -> float:
        """Return this group's own loss, since it trains independently between syncs."""
        return own

    def head_to_save(self) -> Head | None:
        """See ``StepMode``; there is no writer before the first sync."""
        return self._writer

    def head(self) -> Head:
        """See ``StepMode``."""
        return self._head

    def end_of_training(self) -> None:
        """See ``StepMode``."""


def named_parameters(parts: list[torch.nn.Module]) -> list[tuple[str, torch.nn.Parameter]]:
    """Parameters of all model parts under plain names, which do not repeat: parts hold different layers."""
    return [(plain_name(name), p) for part in parts for name, p in part.named_parameters()]


def outer_optimizer(
    table: WindowOptions, named: list[tuple[str, torch.nn.Parameter]]
) -> torch.optim.Optimizer:
    """Create a fragment's outer optimizer. For LocalSGD it applies the average unchanged."""
    parameters = [parameter for _, parameter in named]
    if table.semi_sync_method == "local_sgd":
        return torch.optim.SGD(parameters, lr=1.0)
    return torch.optim.SGD(
        parameters, lr=table.outer_lr, momentum=table.outer_momentum, nesterov=table.outer_nesterov
    )
