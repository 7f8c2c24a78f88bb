"""Runs windows of inner steps and the syncs between them, on any Manager.

The protocol's step is the *outer* step, which lasts from one sync to the next. Inner steps involve no other group. If a
peer dies between two syncs, this group is not affected until the sync. If it dies during a sync, the saved
pseudo-gradients are reduced again, and no inner step is lost.

``OuterLoop.open`` begins the first window. ``inner_step_done`` counts each inner step, calls ``_launch`` when a fragment's
pseudo-gradient is due, and ``_sync`` at the end of the window. That votes, steps the outer optimizer, and begins the next window.

At a run's first sync, the others wait up to a quarter of ``timeout_ms`` for groups that only had to fetch the initial
weights. A group that is still downloading them then contributes only from a later sync.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Generator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from typing import Any, Protocol

import torch

from torchft_plus.core.manager.training.outcome import Left, StepOutcome, StepPlan, was_successor
from torchft_plus.core.reduce.codec import Codec
from torchft_plus.core.reduce.launch_gate import AfterBackward, LaunchGate
from torchft_plus.core.reduce.layout import DEFAULT_BUCKET_BYTES
from torchft_plus.core.reduce.reducer import GradientReducer
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.core.semi_sync.fragment import Fragment
from torchft_plus.core.semi_sync.fragment_reduction import FragmentReduction
from torchft_plus.core.semi_sync.pace import WindowPace
from torchft_plus.core.semi_sync.schedule import Forecast, Schedule, TimedWindow, forecast
from torchft_plus.core.state.model.registry import StateRegistry

logger = logging.getLogger(__name__)


class WindowManager(Protocol):
    """The part of the Manager's interface that the outer loop uses."""

    state: StateRegistry

    def attach(self, reduction: AttachedReduction) -> None: ...

    def use_windows(self) -> None: ...

    def start_step(self) -> StepPlan: ...

    def inner_step_done(self) -> None: ...

    def window_is_due(
        self, inner_steps: int, ready: bool = False, least_peers: int = 1, grace_ms: int = 0
    ) -> bool: ...

    def wait_for_window(self, inner_steps: int, seconds: float, least_peers: int = 1) -> None: ...

    def launch_step(self, weight: float) -> None: ...

    def finish_step(
        self, scalars: Mapping[str, float] | None = None, positions: Mapping[str, int] | None = None
    ) -> StepOutcome: ...

    def record_or_step(self, optimizers: list[torch.optim.Optimizer], step: Callable[[], Any]) -> Any: ...

    def report_error(self, e: Exception) -> None: ...

    def current_step(self) -> int: ...

    def is_participating(self) -> bool: ...

    def replica_id(self) -> str: ...

    def timeout_ms(self) -> int: ...


class OuterLoop:
    """The outer half of DiLoCo for one rank. All methods are for the training thread.

    Args:
        manager: this rank's Manager, before its first step.
        fragments: parts of the model, in the order of their syncs. Must be the same on every replica.
        schedule: when the fragments are synchronised.
        timed: also end windows by time.
        bucket_bytes: size of the buckets for pseudo-gradients.
        codec: compresses the pseudo-gradients.
        error_feedback: add the codec's rounding error to the fragment's next pseudo-gradient.
        after_backward: whether a delayed sync may run beside the script's own collectives. See ``LaunchGate``.
        syncs: number of the run's last sync. No window follows it, and a group that is catching up stops waiting.
        on_commit: called with each committed sync before the next window begins, also while this group is catching up.
        before_step: like ``on_commit``, but called before the outer optimizer steps.
        before_leaving: called by ``exit_if_left`` with the exception that it is about to raise.
        clock: returns monotonic seconds.

    Raises:
        ValueError: the schedule is for a different number of fragments.
    """

    def __init__(
        self,
        manager: WindowManager,
        fragments: Sequence[Fragment],
        schedule: Schedule,
        *,
        timed: TimedWindow | None = None,
        bucket_bytes: int = DEFAULT_BUCKET_BYTES,
        codec: Codec | None = None,
        error_feedback: bool = False,
        after_backward: AfterBackward = "auto",
        syncs: int | None = None,
        on_commit: Callable[[StepOutcome], None] | None = None,
        before_step: Callable[[StepOutcome], None] | None = None,
        before_leaving: Callable[[Left], object] = lambda _: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        if schedule.fragments != len(fragments):
            raise ValueError(
                f"the schedule is for {schedule.fragments} fragments, but there are {len(fragments)}"
            )
        self._manager = manager
        self._fragments = list(fragments)
        self._schedule = schedule
        self._timed = timed
        self._syncs = syncs
        self._on_commit = on_commit
        self._before_step = before_step
        self._before_leaving = before_leaving
        self._clock = clock
        self._pace = WindowPace()
        self.shortens_joined_window = True
        """Whether a group that has joined within a window ends it with the others. If not, they wait for all its steps."""
        self._opened = False
        # Set once this group has left after a sync. No window is open then, and none will begin.
        self._left: Left | None = None
        # Inner steps of the running window. ``_end_window`` resets it, together with ``_launched`` and ``_joined``.
        self._inner_steps = 0
        # When the running window began.
        self._started_s = 0.0
        # When the last sync that reported speeds ended. ``_forecast`` counts from there.
        self._synced_s = 0.0
        # Set in a timed window if this group was slow in the last one. Equal on all ranks of the group.
        self._forecast: Forecast | None = None
        # Whether this window's pseudo-gradient is saved and its reduction launched. That happens once, before ``_sync``.
        self._launched = False
        # The weight of the last launch.
        self._launched_weight = 0.0
        # Whether the last ``_sync`` dropped this group's progress, as not finite or as a spike.
        self._not_finite = False
        # Whether this window began between two syncs of the other groups. It then ends when they reach their next sync.
        self._joined = False
        # The sync that this run resumed from (its checkpoint's), if this group was present from the start. Otherwise 0.
        self._origin = 0
        # By fragment, the inner steps and the tokens since it was last updated from the global copy. They decide its weight.
        self._since_set = [0] * len(fragments)
        self._tokens_since_set = [0.0] * len(fragments)
        reducers = [
            GradientReducer(
                fragment.named_shared(), bucket_bytes=bucket_bytes, codec=codec, error_feedback=error_feedback
            )
            for fragment in fragments
        ]
        gates: list[LaunchGate] = []
        for reducer in reducers:
            _, parameter = reducer.held_parameters()[0]
            gates.append(LaunchGate(parameter.device, after_backward, has_stages=codec is not None))
        self._reduction = FragmentReduction(reducers, self._turn, gates)
        manager.use_windows()
        manager.attach(self._reduction)
        self._register(manager.state)

    def _register(self, state: StateRegistry) -> None:
        """Register the global parameters and the outer optimizers as the state that a joiner fetches."""
        state.register_tensors(
            "outer_parameters",
            lambda: {name: p for fragment in self._fragments for name, p in fragment.named_shared()},
            advanced_by_optimizer=True,
        )
        for index, fragment in enumerate(self._fragments):
            state.register_optimizer(f"outer_optimizer_{index}", fragment.outer_optimizer)

    # --- what the training loop calls ---

    def open(self) -> bool:
        """Join the run. Blocks for the first quorum and, if other groups are ahead, for their state. Idempotent.

        Returns:
            True if this call replaced the model by that of the other groups.
        """
        if self._opened:
            return False
        self._opened = True
        self._next_window()
        if not self._joined:
            self._origin = self._manager.current_step()
        return self._joined

    def exit_if_left(self) -> None:
        """Raise ``Left`` if this group has left the run since its latest sync. Call before each inner step.

        The sync itself returns normally, because the script may have to write that sync's checkpoint.
        """
        if self._left is not None:
            self._before_leaving(self._left)
            raise self._left

    def inner_step_done(
        self,
        scalars: Callable[[], Mapping[str, float]] | None = None,
        positions: Mapping[str, int] | None = None,
        tokens: float = 1.0,
        has_trained: bool = True,
    ) -> StepOutcome | None:
        """Count a step of the inner optimizer, and synchronise if a sync is due.

        Args:
            scalars: called at a sync. Returns plain numbers to be summed over all contributors.
            positions: this group's current data positions.
            tokens: tokens of this inner step, equal on all ranks of the group. They are its weight if windows end by
                time.
            has_trained: False if the step's gradient was dropped. The step then advances the window, but adds nothing to
                this group's weight.

        Returns:
            The outcome of the sync, or None if there was none. After a refused sync, this group has loaded the other
            groups' state.
        """
        self.exit_if_left()
        self._manager.inner_step_done()
        self._pace.step_done(self._clock())
        for fragment in self._fragments:
            fragment.is_global = False
        self._inner_steps += 1
        if has_trained:
            self._since_set = [steps + 1 for steps in self._since_set]
            self._tokens_since_set = [before + tokens for before in self._tokens_since_set]
        if not self._launched:
            ends_early = self._ends_early()
            if not ends_early and self._inner_steps < self._schedule.launch_after:
                return None
            self._launch()
            if ends_early:
                self._let_others_finish()
                return self._sync(scalars, positions)
        if self._inner_steps < self._schedule.window:
            return None
        return self._sync(scalars, positions)

    def reset(self) -> None:
        """Overwrite the model with the global copy, dropping this group's local progress."""
        for turn, fragment in enumerate(self._fragments):
            fragment.reset()
            self._reset_counts(turn)

    @contextmanager
    def global_in_model(self) -> Generator[None]:
        """Give the model the global parameters within the block, and its own again afterwards."""
        with ExitStack() as stack:
            for fragment in self._fragments:
                stack.enter_context(fragment.global_in_model())
            yield

    @property
    def inner_steps(self) -> int:
        """Inner steps of the running window."""
        return self._inner_steps

    @property
    def joined(self) -> bool:
        """Whether the running window began with state fetched from the other groups."""
        return self._joined

    @property
    def dropped_progress(self) -> bool:
        """Whether the last inner step ended in a sync that dropped this group's progress as not finite, or as a spike.

        The inner optimizer's state is then unusable too.
        """
        return self._not_finite and self._inner_steps == 0

    @property
    def rest_s(self) -> float:
        """The expected time until the running window is committed. A window that this group has joined may end sooner."""
        steps_s = (self._schedule.window - self._inner_steps) * self._pace.step_s
        if self._timed is not None:
            steps_s = min(steps_s, self._started_s + self._timed.seconds - self._clock())
        if self._forecast is not None:
            steps_s = min(steps_s, self._synced_s + self._forecast.seconds - self._clock())
        return max(0.0, steps_s) + self._pace.sync_s

    @property
    def is_global(self) -> bool:
        """Whether the model has the global parameters."""
        return all(fragment.is_global for fragment in self._fragments)

    # --- the end of a window ---

    def _ends_early(self) -> bool:
        """Return whether the window ends now, before its last inner step. The result is the same on all ranks of the group."""
        if self._inner_steps >= self._schedule.launch_after:
            return False
        timed = self._timed
        if timed is None:
            if not (self._joined and self.shortens_joined_window):
                return False
            # Groups that start a run together lag only by their download of the initial state, so they are waited for.
            grace_ms = 0 if self._manager.current_step() else self._manager.timeout_ms() // 4
            return self._manager.window_is_due(self._inner_steps, grace_ms=grace_ms)
        now_s = self._clock()
        steps = self._inner_steps
        ready = now_s - self._started_s >= timed.seconds
        if self._forecast is not None and not ready:
            step_s = (now_s - self._started_s) / steps
            ready = not self._forecast.has_time(now_s - self._synced_s, steps, step_s)
        return self._manager.window_is_due(
            steps,
            ready=ready,
            least_peers=timed.least_groups,
            grace_ms=int(1000 * timed.grace_seconds),
        )

    def _launch(self) -> None:
        """Save the pseudo-gradient of the fragment whose turn it is, and start its reduction."""
        turn = self._turn()
        finite, norm = self._fragments[turn].save_pseudo_gradient()
        if not finite:
            self._manager.report_error(
                FloatingPointError(
                    "the local parameters are not finite, so the global parameters replace them"
                )
            )
        self._launched = True
        self._launched_weight = self._weight(turn)
        self._reduction.launch(norm)
        self._manager.launch_step(self._launched_weight)
        self._reduction.await_launches()

    def _turn(self) -> int:
        """Return the index of the fragment that the running window synchronises."""
        return self._schedule.fragment(self._manager.current_step())

    def _weight(self, turn: int) -> float:
        """Return the weight of this group's pseudo-gradient."""
        if self._timed is not None:
            return self._tokens_since_set[turn]
        full = self._schedule.is_full(self._manager.current_step() - self._origin, self._since_set[turn])
        # A group that has joined within the window has trained less than the others, so it does not count in this sync.
        return 1.0 if full else 0.0

    def _let_others_finish(self) -> None:
        """Stay away from the sync until the faster groups are expected there, so that their windows keep their length."""
        if self._timed is not None and self._forecast is not None:
            end_s = min(self._synced_s + self._forecast.seconds, self._started_s + self._timed.seconds)
            self._manager.wait_for_window(self._inner_steps, end_s - self._clock(), self._timed.least_groups)

    # --- the sync ---

    def _sync(
        self, scalars: Callable[[], Mapping[str, float]] | None, positions: Mapping[str, int] | None
    ) -> StepOutcome:
        """Vote on the launched reduction, apply the outcome, and begin the next window."""
        turn = self._turn()
        self._not_finite = False
        outcome = self._manager.finish_step(None if scalars is None else scalars(), positions)
        self._pace.sync_done(self._clock())
        self._note_speeds(outcome)
        if not outcome.refused:
            self._step_outer_optimizer(turn, outcome)
            self._update_model(turn, outcome)
        self._fragments[turn].clear_pseudo_gradient()
        is_last_sync = outcome.head.step == self._syncs
        if is_last_sync and not outcome.catching_up:
            self._end_window()  # The run ends as it does without windows, also if this group was asked to leave.
            return outcome
        try:
            self._next_window()
        except Left as left:
            if outcome.refused or not self._manager.is_participating():
                raise  # A joiner has nothing to save.
            self._left = left
        return outcome

    def _note_speeds(self, outcome: StepOutcome) -> None:
        """Forecast the next timed window from the speeds that the groups have reported in a sync."""
        self._forecast = None
        if self._timed is not None and outcome.speeds:
            self._synced_s = self._clock()
            steps_s = {name: speed.seconds / speed.units for name, speed in outcome.speeds.items()}
            if own_s := steps_s.pop(self._manager.replica_id(), None):
                self._forecast = forecast(self._timed, self._schedule.window, own_s, list(steps_s.values()))

    def _step_outer_optimizer(self, turn: int, outcome: StepOutcome) -> None:
        """Apply a committed sync: step the outer optimizer, or record its step while this group is catching up."""
        if self._before_step is not None:
            self._before_step(outcome)
        if outcome.applied:
            optimizer = self._fragments[turn].outer_optimizer
            self._manager.record_or_step([optimizer], optimizer.step)
        self._fragments[turn].clear_pseudo_gradient()
        if self._on_commit is not None:
            self._on_commit(outcome)

    def _update_model(self, turn: int, outcome: StepOutcome) -> None:
        """After a committed sync, update the model's fragment from the global copy."""
        # A pseudo-gradient that had weight and was still not kept was not finite, or a spike.
        is_kept = outcome.contributed and (outcome.applied or outcome.replaced)
        had_weight = self._launched_weight > 0 and not was_successor(outcome)
        self._not_finite = not is_kept and had_weight
        if outcome.applied and outcome.contributed:
            self._fragments[turn].merge()
            self._reset_counts(turn)
        elif self._not_finite:
            self.reset()  # Non-finite values in one fragment would corrupt all others in the next forward.
        else:
            self._fragments[turn].reset()
            self._reset_counts(turn)

    def _reset_counts(self, turn: int) -> None:
        self._since_set[turn] = 0
        self._tokens_since_set[turn] = 0.0

    # --- the next window ---

    def _next_window(self) -> None:
        """Begin a window; while this group is catching up, take part in the others' syncs without contributing."""
        self._end_window()
        plan = self._manager.start_step()
        while plan.catching_up:
            turn = self._turn()
            outcome = self._manager.finish_step()
            if not outcome.refused:
                self._step_outer_optimizer(turn, outcome)
            if self._syncs is not None and self._manager.current_step() >= self._syncs:
                return
            plan = self._manager.start_step()
            self._joined = True
        if self._joined or plan.caught_up:
            self._resume_from_global()
        self._started_s = self._clock()
        self._pace.window_begins(self._started_s)

    def _end_window(self) -> None:
        self._joined = False
        self._launched = False
        self._inner_steps = 0

    def _resume_from_global(self) -> None:
        """Resume from the global copy after catching up, and end this window when the other groups end theirs."""
        logger.info(
            "caught up at sync %d: training continues from the global parameters",
            self._manager.current_step(),
        )
        self._joined = True
        self.reset()
