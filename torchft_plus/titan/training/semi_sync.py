"""DiLoCo and LocalSGD for torchtitan: each trainer step is an inner step, and groups synchronize periodically."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
import torch.distributed as dist

from lighthouse.common.messages import Head
from torchft_plus.core.config.windows import WindowOptions
from torchft_plus.core.manager.job.exits.exits import Exits
from torchft_plus.core.manager.job.resuming.saved_state import SavedState
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import StepOutcome, was_successor
from torchft_plus.core.reduce.codec import codec
from torchft_plus.core.semi_sync.fragment import Fragment
from torchft_plus.core.semi_sync.outer_loop import OuterLoop
from torchft_plus.core.semi_sync.parts import register_rest
from torchft_plus.core.semi_sync.schedule import Schedule, timed_window
from torchft_plus.titan.metrics.combining import MEAN_LOSS
from torchft_plus.titan.training.checkpoint import CommittedCheckpoints
from torchft_plus.titan.training.context import Context, sum_of
from torchft_plus.titan.training.data import Batch
from torchft_plus.titan.training.fragments import plain_name, split
from torchft_plus.titan.training.metrics import FaultToleranceMetrics
from torchft_plus.titan.training.outer_state import OuterState
from torchft_plus.titan.training.reader import VirtualGroupReader
from torchft_plus.titan.training.skips import Cuts


class Windows:
    """The ``StepMode`` for windows of inner steps between syncs.

    The trainer's step is derived from the head, so that all groups have the same step and learning rate: committed
    syncs x window length + inner steps of the current window.

    Args:
        context: The rank's context.
        reader: The reader of this group's virtual group.
        checkpoints: Saves the global weights and the outer momentum.
    """

    catching_up = False
    """A group that lacks the state waits for it between two steps."""
    has_caught_up = False
    computes = True
    shows_nonfinite = False

    def __init__(
        self, context: Context, reader: VirtualGroupReader, checkpoints: CommittedCheckpoints
    ) -> None:
        table = context.plugin.fault_tolerance.windows
        self._context = context
        self._port = context.port
        self._reader = reader
        self._checkpoints = checkpoints
        self._schedule = Schedule(table.sync_steps, table.fragments, table.fragment_sync_delay)
        self.steps_per_commit = self._schedule.window
        self.metrics = FaultToleranceMetrics(context, self.steps_per_commit)
        self._fragments: list[Fragment] = []
        self._outer: OuterState | None = None
        self._loop: OuterLoop | None = None
        self._saved: SavedState | None = None
        """From the first step on, the state of the user's own objects, if the trainer may have any."""
        self._tokens = 0
        """torchtitan's ``ntokens_seen`` as of the last sync."""
        self._own_tokens = 0
        """Tokens that this rank has processed since it last contributed to a sync or received the other groups' state."""
        self._window_tokens = 0
        """Tokens that this rank has processed in the running window."""
        self._groups = context.virtual_group.size
        """The number of groups that are expected at the next sync: the contributors of the last."""
        self._losses: list[torch.Tensor] = []
        """Losses since the last sync."""
        self._steps = 0
        """The number of inner steps that ``_losses`` covers."""
        self._partial = False
        """Whether the current window began between two syncs of the other groups, and so may not contribute."""
        self._has_entered = False
        """Whether the first step has joined the run. Never reset."""
        self._synced = False
        """Whether this group held the state at the commit ``_head``, and has seen that commit itself. Only then may it save."""
        self._head = Head()
        """The last sync that this group has seen committed, or whose state it has loaded or fetched."""
        self.virtual_groups: int = context.virtual_group.size

    @property
    def loop(self) -> OuterLoop:
        """The outer loop. Available once training has started."""
        assert self._loop is not None, "the loop is created when training starts"
        return self._loop

    # --- set-up ------------------------------------------------------------------------------------------------------

    def follow_checkpoint(self, virtual_groups: int) -> None:
        """Do nothing, because each group has one virtual group."""

    @property
    def batches_per_virtual_group(self) -> int:
        """See ``StepMode``."""
        return self._context.batches_per_step

    def prepare(self) -> None:
        """Create the global copy of the weights, so that torchtitan can load a checkpoint into it."""
        table = self._context.plugin.fault_tolerance.windows
        parameters = {name: p for name, p in named_parameters(self._port.model_parts) if p.requires_grad}
        for names in split(list(parameters), table.num_fragments, table.module_fqns_per_model_fragment):
            own = [(name, parameters[name]) for name in names]
            self._fragments.append(Fragment(own, outer_optimizer(table, own), table.fragment_update_alpha))
        self._outer = OuterState(self._fragments)
        self._checkpoints.add_outer(self._outer)

    def join(self) -> None:
        """Make the model and its global copy equal, create the outer loop, and register the state."""
        manager = self._context.manager
        table = self._context.plugin.fault_tolerance.windows
        assert self._outer is not None, "prepare() must be called first"
        for fragment in self._fragments:
            if self._outer.loaded:
                # Start a new window at the last sync, even if the checkpoint was saved within a window.
                fragment.reset()
            else:
                fragment.copy_from_model()
        self._tokens = self._port.tokens
        name = table.pseudo_gradient_codec
        wire = manager.wire_options(codec=None if name is None else codec(name))
        self._loop = OuterLoop(
            manager,
            self._fragments,
            self._schedule,
            timed=timed_window(table.sync_seconds, table.sync_min_groups, table.sync_grace_seconds),
            bucket_bytes=wire["bucket_bytes"],
            codec=wire["codec"],
            after_backward=wire["after_backward"],
            error_feedback=table.error_feedback,
            syncs=self._port.total_steps // self.steps_per_commit,
            on_commit=self._committed,
        )
        register_rest(manager.state, self._port.model_parts)
        manager.state.register_values("titan", self._get, self._set)
        manager.add_reader(self._reader)
        Cuts(self._context).join()

    def _get(self) -> dict[str, Any]:
        return {"tokens": self._tokens}

    def _set(self, values: dict[str, Any]) -> None:
        self._tokens = int(values["tokens"])

    # --- a step ------------------------------------------------------------------------------------------------------

    def start(self) -> int:
        """Start an inner step, and return its number. The first call joins the run."""
        self.loop.exit_if_left()
        if not self._has_entered:
            self._enter()
        if self._saved is not None and self.loop.inner_steps == 0:
            # The window was opened within the last step, whose code has gone on since.
            self._saved.source.release()
            self._saved.source.keep()
        job_of(self._context.manager).parts.get(Exits).between_inner_steps(self.loop.rest_s)
        return self._completed_steps() + 1

    def _enter(self) -> None:
        """Join the run, before the first step."""
        began = time.monotonic()
        self._saved = job_of(self._context.manager).parts.find(SavedState)
        if self._saved is not None and self._saved.source.has_parts:
            self.loop.shortens_joined_window = False  # The user's code must run in each step after the base.
        self.loop.open()
        if self.loop.joined:
            self.metrics.started(True, began)
        self.metrics.started(False, time.monotonic())
        self._resume_from_head()

    def _resume_from_head(self) -> None:
        """Resume from the global copy: seek to the committed data position, and reset the window's counters."""
        self._has_entered = True
        if (
            self._head != self._context.manager.last_commit()
        ):  # Another group has written the checkpoints meanwhile.
            self._head = self._context.manager.last_commit()
            self._synced = False
        # The run may have ended while this group was catching up.
        if self._context.manager.is_participating():
            self._reader.seek()
        self._partial = self.loop.joined
        self._own_tokens = 0
        self._clear_window()
        self._port.set_schedule_step(self._completed_steps())

    def _completed_steps(self) -> int:
        return self._context.manager.current_step() * self.steps_per_commit + self.loop.inner_steps

    def batches(self) -> Iterator[Batch]:
        """See ``StepMode``."""
        return self._reader.batches.step()

    def trainer_passes(self, batches: Sequence[Batch], divisor: float | torch.Tensor | None) -> None:
        """Do nothing, because the trainer computes its own batches."""

    def engine_passes(self, batches: Sequence[Batch], has_same_counts: bool) -> None:
        """Do nothing, because the engine computes its own batches."""

    def job_counts(self, own: Callable[[], torch.Tensor]) -> None:
        """Return None, because an inner step is this group's own."""

    def weigh(self, divisor: float | torch.Tensor | None) -> None:
        """Do nothing, because a window is weighted at its end."""

    def computed(self, loss: torch.Tensor, divisor: float | torch.Tensor) -> None:
        """Do nothing, because an inner step's losses are this group's own."""

    def compute_and_vote(self) -> None:
        """Do nothing, because inner gradients are not reduced across groups."""

    def job_loss(self) -> float:
        """Not called, because an inner step is not shared."""
        raise NotImplementedError

    def loss_metrics(self) -> Mapping[str, float]:
        """Return nothing, because the trainer keeps this group's own."""
        return {}

    def step_optimizers(self, step: Callable[[], object]) -> None:
        """See ``StepMode``."""
        step()

    def step_schedulers(self, step: Callable[[], object]) -> None:
        """Step the schedulers, which ends the inner step, and synchronize if a sync is due."""
        step()
        self._end_inner_step()
        # torchtitan logs this next. The other groups' tokens are known only at a sync, so assume that they keep pace.
        self._port.tokens = self._tokens + self._window_tokens * self._groups

    def _end_inner_step(self) -> None:
        """Count the step's loss, tokens and batches, and let the outer loop run a sync that is due."""
        self._losses += self._context.losses
        self._steps += 1
        tokens = self._context.tokens_of(self._reader.batches.given)
        self._own_tokens += tokens
        self._window_tokens += tokens
        self._reader.batches.commit()
        positions = {self._reader.name: self._reader.batches.position}
        began = time.monotonic()
        outcome = self.loop.inner_step_done(lambda: self._scalars(positions), positions, float(tokens))
        if outcome is not None:
            self._begin_next_window(outcome, began)

    def _begin_next_window(self, outcome: StepOutcome, began: float) -> None:
        """Continue after a sync, which began at the monotonic time ``began``."""
        # A committed sync has been recorded by ``_committed``.
        if outcome.refused:
            self.metrics.finished(outcome, self._context.manager.quorum_id())
        if self.loop.joined:
            self.metrics.started(True, began)
            self.metrics.started(False, time.monotonic())
            self._resume_from_head()
            return
        may_not_count = self._partial or was_successor(outcome)
        if self.loop.dropped_progress:
            # The window was not finite, so the inner optimizers' moments are not either, and we clear them.
            # We do not read its batches again, because they would give the same result.
            for optimizer in self._port.optimizers:
                optimizer.state.clear()
        elif may_not_count and not outcome.contributed:
            # The window did not count, so its batches are read again.
            self._resume_from_head()
        self._partial = False
        self._clear_window()
        self._port.set_schedule_step(self._completed_steps())

    def _scalars(self, positions: Mapping[str, int]) -> Mapping[str, float]:
        """Return this rank's loss, tokens and metrics, which a sync sums over all ranks."""
        loss = self._context.loss_scalars(sum_of(self._losses), max(self._steps, 1))
        before = self._context.manager.positions
        batches = sum(position - before.get(name, 0) for name, position in positions.items())
        return self.metrics.with_report({**loss, "tokens": float(self._own_tokens)}, batches)

    def _clear_window(self) -> None:
        self._losses.clear()
        self._window_tokens = 0
        self._steps = 0

    def _committed(self, outcome: StepOutcome) -> None:
        """Handle a committed sync. Called before any later command that could make this group's ranks diverge."""
        self._head = outcome.head
        self._tokens += round(outcome.scalars.get("tokens", 0.0) / dist.get_world_size())
        self._groups = max(outcome.contributors, 1)
        self.metrics.finished(outcome, self._context.manager.quorum_id())
        if outcome.contributed:
            self._own_tokens = 0
        self._synced = not outcome.catching_up
        is_last_sync = outcome.head.step * self.steps_per_commit >= self._port.total_steps
        if is_last_sync:
            self.loop.reset()  # All groups must end with the same parameters.

    def end(self) -> None:
        """Set the trainer's counts. The tokens are those of the last sync, because a checkpoint resumes there."""
        self._port.completed_steps = self._completed_steps()
        self._port.tokens = self._tokens

    # --- after a step -------------------------------------------------------------------------------------------------

    @property
    def counts(self) -> bool:
        """Always True: every inner step counts."""
        return True

    def losses_to_log(self, own: float) -> dict[str, float]:
        """Return this group's own loss, since it trains independently between syncs."""
        return {MEAN_LOSS: own}

    def may_save(self) -> bool:
        """Return whether this group held the state at its last sync. Before the first there is no writer."""
        return self._synced

    def head(self) -> Head:
        """See ``StepMode``."""
        return self._head

    def end_of_training(self) -> None:
        """Do nothing, because a group catches up only between two steps."""

    def close(self) -> None:
        """Do nothing, because the trainer closes its own dataloader."""


def named_parameters(parts: Sequence[torch.nn.Module]) -> list[tuple[str, torch.nn.Parameter]]:
    """Return the parameters of all model parts under plain names. The names are unique, since parts hold different layers."""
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
