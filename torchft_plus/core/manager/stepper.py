"""Takes one rank through a step: from its start, over the vote, to the update. For the training thread.

A training loop makes three calls, and computes its gradients between the first two:

1. ``start_step`` inspects the state of the last commit, lets a joiner catch up, and opens the step.
2. ``finish_step`` averages the gradients, and waits for the quorum's decision.
3. ``record_or_step`` applies the update of a committed step. A joiner records it instead.

``StepLoop`` does the exchange with the group's leader, and ``Healing`` a joiner's recovery.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import Any, Protocol, cast

import torch

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.exits.exits import Exits
from torchft_plus.core.manager.job.notes import with_loss
from torchft_plus.core.manager.job.saves.on_request import SavesOnRequest
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.protocol.frame_validation import MAX_WEIGHT
from torchft_plus.core.manager.protocol.topology import DEFAULT_SHAPE
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.training.generators import GlobalGenerators
from torchft_plus.core.manager.training.outcome import (
    Ended,
    Left,
    ManagerError,
    StepOutcome,
    StepPlan,
    left_after,
)
from torchft_plus.core.manager.training.publishing import Publishing
from torchft_plus.core.manager.training.step_meter import Pace
from torchft_plus.core.process import imported
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.reduce.reducer import GradientReducer, examine_ahead
from torchft_plus.core.state.joiner.collective import CheckedContainer
from torchft_plus.core.state.joiner.fetch import FetchReport
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)


class _Manager(Protocol):
    """What a step reads and sets among the Manager's public members."""

    in_step: bool
    warming_up: bool
    scalar_averages: dict[str, float]

    def quorum_size(self) -> int: ...


class Stepper:
    """Implements the Manager's methods of the same names, which describe them.

    Args:
        manager, job, runtime, generators: this rank's.
        first_start: reports that the rank is ready, and returns whether an observer has replaced its state.
    """

    def __init__(
        self,
        manager: _Manager,
        job: JobServices,
        runtime: Runtime,
        generators: GlobalGenerators,
        first_start: Callable[[], bool],
    ) -> None:
        self._manager = manager
        self._job = job
        self._status = job.status
        self._exits = job.parts.get(Exits)
        self._publishing = job.parts.get(Publishing)
        self._on_request = SavesOnRequest(job, runtime.control_thread.save_orders)
        self._attributes = attributes_of(job.state)
        self._runtime = runtime
        self._loop = runtime.loop
        self._generators = generators
        self._first_start = first_start
        self._pace = Pace()
        self.refusals = 0
        """The number of steps of this process whose outcome was ``refused`` or ``replaced``."""
        self.weight = 1.0
        """This rank's weight from the next step on. Only ``set_weight`` changes it."""
        self.step_weight = 1.0
        """Its weight in the running step, or else in the last.

        Each step starts with ``weight``. ``set_weight`` may still change it until the step has its first gradient.
        """
        self._warned_of_late_weight = False
        self._last_own_step = 0
        """The last step that this process has committed in sync."""
        self._error: Exception | None = None
        """The first error given to ``report_error``. The start of a step clears it, unless that step abstains early."""
        self._early_abstention: str | None = None
        """Why this group abstains from the step that the script has requested and not begun, or None.

        The core forgets an abstention when a step begins, so this one is passed on only after that.
        """
        self._phase = ""
        """The name of the innermost ``Manager.phase`` block, or an empty string."""

    # --- the start of a step ---

    def start_step(self, in_backward: bool = False, first_quorum_timeout_s: float | None = None) -> StepPlan:
        """Start a step. Within a backward, fetched state is not loaded, because the autograd graph holds the old state."""
        try:
            return self._open_step(in_backward, first_quorum_timeout_s)
        except Left as left:
            role = self._job.writer.role
            if role.head is None:
                # This group has never joined, so it must not write the output.
                role.holds_state = False
            if self._status.windowed:
                # The script finishes its inner step first, and then the outer loop calls ``Exits.leave``.
                self._exits.note(left)
            else:
                self._exits.leave(left)
            raise
        except Ended as ended:
            self._note_end(ended)
            raise

    def _open_step(self, in_backward: bool, first_quorum_timeout_s: float | None) -> StepPlan:
        core = self._loop.core
        self._prepare_or_refuse_step()
        is_restored = False
        if not self._status.started:
            is_restored = self._start_training()
        if core.quorum is None:
            self._wait_for_first_quorum(first_quorum_timeout_s)
        elif self._manager.in_step:
            self._loop.start_over()

        # In a step that starts over, and within a backward, a forward may have changed this group's buffers.
        is_at_boundary = not (self._manager.in_step or in_backward)
        was_catching_up = core.catching_up
        self._close_last_update(checks_state=is_at_boundary and not was_catching_up)
        has_caught_up = False
        if was_catching_up:
            has_caught_up = self._try_to_catch_up(in_backward)
        catching_up = core.catching_up
        if is_at_boundary and not catching_up:
            self._digest_boundary(was_catching_up)

        # Changes to tensors and to modules' attributes are measured from here, after a recovery has loaded its state.
        if not self._status.windowed:
            self._job.state.movement.begin(catching_up=catching_up, replayed=was_catching_up)
        if not self._manager.in_step:
            is_within_iteration = self._status.windowed or in_backward or self._job.step.data.loop_phase() > 0
            self._attributes.step_begins(
                core.head.step, in_sync=not catching_up, begins_iteration=not is_within_iteration
            )

        self._begin_computing()
        plan = StepPlan(
            step=core.head.step + 1,
            catching_up=core.catching_up,
            caught_up=has_caught_up or is_restored,
            shards=core.microbatches,
        )
        for observer in self._job.parts.observers:
            observer.step_begins(plan, at_boundary=not in_backward)
        # Only errors reported since the step was requested make it fail.
        if self._early_abstention is None:
            self._error = None
        else:
            core.abstain(self._early_abstention)
            self._early_abstention = None
        return plan

    def _prepare_or_refuse_step(self) -> None:
        """Run the observers' work between two steps, and raise if no further step may begin."""
        if self._manager.warming_up:
            raise ManagerError(
                "a step was started inside warm_up(): run only the forward and backward pass there, without the "
                "optimizer, the Manager's data loader or allreduce"
            )
        for observer in self._job.parts.observers:
            observer.between_steps()
        self._runtime.touch("start")
        core = self._loop.core
        # A joiner's state is incomplete too, but its recovery will complete it.
        is_torn = not self._job.state.holds_state and not core.catching_up
        if is_torn and self._status.started:
            raise ManagerError(
                "the previous step left the state partly updated: restart this group, so that it fetches the state from its peers"
            )
        self._runtime.healing.raise_if_failing_repeatedly()
        self._on_request.between_steps()
        self._pace.step_begins(time.monotonic())
        if core.leaving:
            may_leave = self._loop.try_to_leave(self._runtime.timeouts.current.shutdown_ms)
            if may_leave:
                self.compare_last_state()
                raise left_after(self._runtime.mailbox)

    def _start_training(self) -> bool:
        """Report that this rank is ready for its first step. Return whether an observer has replaced its state."""
        if not self._first_start():
            return False
        for observer in self._job.parts.observers:
            observer.loaded_at_first_step()
        return True

    def _wait_for_first_quorum(self, timeout_s: float | None) -> None:
        self._loop.wait_first_quorum(timeout_s)
        self._loop.core.on_nonfinite = self._response_to_nonfinite()
        if self._phase:
            # The leader drops reports until all its ranks are ready, so report the phase again.
            self._enter_phase(self._phase)

    def _response_to_nonfinite(self) -> pb.Nonfinite.Response:
        """Return what the stock job does with a step whose gradients are not finite, unless the user accepts a skip."""
        if self._loop.core.on_nonfinite == pb.Nonfinite.HALT:
            # An elastic batch asks to train without a group, and not to outlast what ends the stock job.
            is_accepted = Code.STEPS_SKIPPED in self._runtime.settings.accepted()
            return pb.Nonfinite.SKIP if is_accepted else pb.Nonfinite.HALT
        is_accepted = Code.STEPS_SKIPPED in self._job.differences.accepted
        return pb.Nonfinite.SKIP if is_accepted else pb.Nonfinite.SHOW

    def _close_last_update(self, checks_state: bool) -> None:
        """Note what has changed since the last vote, because a joiner must be able to repeat that."""
        core = self._loop.core
        healing = self._runtime.healing
        if checks_state:
            self._job.state.check(core.head.step)
        if not self._status.windowed:
            last = self._status.last_outcome
            moves = self._job.state.movement.boundary(applied=last is not None and last.applied)
            healing.add_obstacles(moves)
        if self._status.is_unapplied and core.catching_up:
            # The script skipped the update, as it did on all groups (a GradScaler's skip, for example).
            healing.record([], averaged=True)

    def _try_to_catch_up(self, in_backward: bool) -> bool:
        """Load the fetched state if it has arrived, and return whether this group is in sync."""
        if in_backward:
            if self._runtime.fetcher.report is not None:
                raise ManagerError(
                    "this group cannot load the state that it fetched, because its steps begin inside a backward pass: "
                    "call the DistributedDataParallel itself, not its .module"
                )
            return False
        report = self._runtime.healing.wait_at_boundary(self._pace.spare_ms)
        if report is None:
            return False
        self._finish_catching_up(report)
        return True

    def _finish_catching_up(self, report: FetchReport) -> None:
        """Tell all parts of the rank that the fetch in ``report`` has brought this group in sync."""
        steps, size_bytes = self._runtime.catch_up.peak
        for observer in self._job.parts.observers:
            observer.caught_up(report, steps)
        for reduction in self._status.attached:
            reduction.caught_up()
        self._generators.caught_up(self._loop.core.head.step)
        has_missed_steps = self._loop.core.head.step != self._last_own_step
        lost = self._job.resuming.lost_on_return if has_missed_steps else []
        self._job.events.report_lost_state([*lost, *self._attributes.take_unrestored()])
        self._runtime.events.emit(
            "caught_up", step=self._loop.core.head.step, recorded_steps=steps, size_bytes=size_bytes
        )
        self._runtime.healing.caught_up()
        self._publishing.caught_up()

    def _digest_boundary(self, was_catching_up: bool) -> None:
        """Take the digests that groups compare and the generators' states, before the step changes them."""
        core = self._loop.core
        self._runtime.sentinel.step_begins(core.head, core.digest_slices)
        self._generators.step_begins(core.head.step)
        if core.compares_moves and not (was_catching_up or self._status.windowed):
            self._runtime.sentinel.digest_moves()

    def _begin_computing(self) -> None:
        """Publish the weights that are due, and open the step in the loop, so that gradients can be posted."""
        last = self._status.last_outcome
        self._status.is_unapplied = False
        self._publishing.step_begins(skipped=last is not None and last.skipped)
        self.step_weight = self.weight
        self._job.step.data.begin(self._loop, self.weight)
        self._manager.in_step = True
        self._runtime.touch("compute")
        self._pace.compute_begins(time.monotonic())
        self._job.step_began(first_of_run=self._loop.core.head.step == 0)

    # --- the vote and the update ---

    def finish_step(
        self, scalars: Mapping[str, float] | None, positions: Mapping[str, int] | None
    ) -> StepOutcome:
        """See ``Manager.finish_step``."""
        if not self._manager.in_step:
            raise ManagerError("finish_step() was called without start_step()")
        if self._on_request.arrived:
            self._on_request.offer()
        observers = self._job.parts.vote_observers
        observed = {name: number for source in observers for name, number in source.notes().items()}
        try:
            reducers = [one for one in self._status.attached if isinstance(one, GradientReducer)]
            self._job.step.notes.read_from_gpu(partial(examine_ahead, reducers))
            # The observers' notes travel to the other groups among the scalars.
            all_scalars = with_loss({**(scalars or {}), **self._job.step.notes.encode(observed)})
            outcome = self._reduce_and_vote(all_scalars, positions or {})
        except Left as left:
            self._exits.leave(left)
            raise
        except Ended as ended:
            self._note_end(ended)
            raise
        if outcome.top_up:
            return outcome  # The step is still open.

        self._attributes.step_finished(in_sync=not outcome.catching_up)
        if not outcome.catching_up:
            self._job.events.report_lost_state(self._attributes.take_unrestored())
        sums, notes = self._job.step.notes.receive(outcome.scalars)
        self._manager.scalar_averages = self._job.step.notes.averages()
        if notes:
            # The script gets only its own scalars back.
            outcome = replace(outcome, scalars=sums)
            self._status.last_outcome = outcome
        for observer in observers:
            observer.step_finished(outcome)
        if outcome.applied:
            for observer in observers:
                observer.step_committed(outcome, notes)
        if outcome.contributed:
            imported.report()
        return outcome

    def _reduce_and_vote(self, scalars: Mapping[str, float], positions: Mapping[str, int]) -> StepOutcome:
        """Wait for the quorum's decision. If the step is committed, advance the data and prepare for the update."""
        self._runtime.touch("reduce")
        self._pace.compute_ends(time.monotonic())
        senders = DEFAULT_SHAPE.ranks_in_a_frame(
            self._runtime.settings.group_world_size, self._manager.quorum_size()
        )
        reader_states = [] if self._loop.core.catching_up else self._runtime.readers.unsent_states(senders)
        self._attributes.step_computed()
        outcome = self._job.step.data.finish(self._loop, scalars, positions, reader_states)
        if outcome.top_up:
            return outcome

        self._manager.in_step = False
        self._status.last_outcome = outcome
        self._job.step_finished(outcome)
        self._runtime.touch("apply")
        self._status.is_unapplied = outcome.applied
        if outcome.refused:
            self.refusals += 1
            return outcome

        if outcome.catching_up:
            # Load the base state's plain values before recording anything: they are never loaded again.
            self._runtime.healing.begin_recording()
            if outcome.skipped:
                self._runtime.healing.record([])
        else:
            self._last_own_step = outcome.head.step
            if outcome.applied and not self._status.windowed:
                self._generators.update_begins()
        self._job.step.data.commit(outcome)
        self._runtime.readers.committed(outcome.reader_states)
        if outcome.replaced:
            self.refusals += 1
        return outcome

    def record_or_step(
        self,
        optimizers: list[torch.optim.Optimizer],
        step: Callable[[], Any],
        container: torch.optim.Optimizer | None,
    ) -> Any:
        """See ``Manager.record_or_step``."""
        if not self._loop.core.average_is_finite and self._would_apply_nonfinite(optimizers):
            self._withhold_update()
            return None
        for observer in self._job.parts.observers:
            observer.before_update()
        movement = self._job.state.movement
        if not self._status.windowed:
            self._runtime.healing.add_obstacles(movement.before_step())
        if self._loop.core.catching_up:
            result = None
            self._runtime.healing.record(optimizers, container)
        else:
            try:
                with self._runtime.sentinel.applying():
                    result = step()
            except BaseException as error:
                # Some tensors may be updated and others not, so no joiner may receive this state.
                self._job.state.tear(
                    f"optimizer step {self._loop.core.head.step} was interrupted by {type(error).__name__}"
                )
                self._runtime.server.withdraw()
                raise
            self._generators.optimizer_stepped()
        self._status.is_unapplied = False
        if not self._status.windowed:
            movement.after_step()
        return result

    def record_or_change(self, change: Callable[[], object]) -> None:
        """Make a further change to the state of the last commit, or record it if this group is catching up.

        All groups make this call at the same point between a commit and the next step. In a replay, ``change`` may
        communicate only if the optimizers' own steps may.
        """
        if self._status.windowed:
            change()
            return
        healing = self._runtime.healing
        movement = self._job.state.movement
        healing.add_obstacles(movement.before_step())
        if self._loop.core.catching_up:
            healing.record([], averaged=self._status.is_unapplied)  # The step may have no update to follow.
            healing.record([], cast("torch.optim.Optimizer", CheckedContainer(change)))
        else:
            change()
        movement.after_step()

    def _would_apply_nonfinite(self, optimizers: list[torch.optim.Optimizer]) -> bool:
        """Return whether any rank would update with gradients that are not finite. The script may have cleaned them."""
        gradients = (
            parameter.grad
            for optimizer in optimizers
            # A GradScaler leaves the skip to a fused optimizer.
            if getattr(optimizer, "found_inf", None) is None
            for group in optimizer.param_groups
            for parameter in group["params"]
            if parameter.grad is not None and not parameter.grad.is_sparse
        )
        is_finite = all(local_part(gradient).isfinite().all() for gradient in gradients)
        return not all(self._job.group.exchange(is_finite))

    def _withhold_update(self) -> None:
        """Keep the model of the last step, and halt the run. A joiner treats this like an update that the script skips."""
        for attachment in self._status.attached:
            if isinstance(attachment, GradientReducer):
                attachment.restore_buffers()
        text = (
            f"the gradients of step {self._loop.core.head.step} were not finite, so its update was not applied. Check"
            " the data of that step and the learning rate, or skip optimizer.step() if the gradients' norm is not finite"
        )
        # The save has the number and the data position of this step, so a resume passes over its batch.
        self._job.differences.report(
            Reservation(Code.STEPS_SKIPPED, "steps were skipped"), text, is_trained=True
        )

    # --- what a script may call within a step ---

    def set_weight(self, weight: float) -> None:
        """See ``Manager.set_weight``."""
        weight = float(weight)
        if not 0 <= weight <= MAX_WEIGHT:
            raise ValueError(f"weight is {weight}: it must be a finite number from 0 to {MAX_WEIGHT}")
        self.weight = weight
        self._runtime.control_thread.weight = weight
        # A window gets its weight from ``launch_step``, and a step that has not begun takes ``self.weight`` anyway.
        is_in_iteration = self._manager.in_step or self._status.is_unapplied
        if self._status.windowed or not is_in_iteration or weight == self.step_weight:
            return
        has_gradient = any(attachment.has_inputs() for attachment in self._status.attached)
        is_in_time = (
            self._manager.in_step
            and not has_gradient
            and not any(reduction.has_posted() for reduction in self._loop.reductions)
        )
        if is_in_time:
            self.step_weight = weight
            self._loop.weigh(weight, at_once=True)
        elif self._status.attached and not self._warned_of_late_weight:
            self._warned_of_late_weight = True
            logger.warning(
                "set_weight() after the first gradient of a step counts from the next step on. If it is meant for this "
                "step, call it before the first backward"
            )

    def report_error(self, e: Exception) -> None:
        """See ``Manager.report_error``."""
        self._error = self._error or e
        is_for_requested_step = not self._manager.in_step and any(
            observer.has_requested_step() for observer in self._job.parts.observers
        )
        if is_for_requested_step:
            self._early_abstention = self._early_abstention or str(e)
        else:
            self._loop.core.abstain(str(e), finite=not isinstance(e, FloatingPointError))

    def forget_early_error(self) -> None:
        """Let the requested step count although an error has been reported for it."""
        self._early_abstention = None

    def errored(self) -> Exception | None:
        """See ``Manager.errored``."""
        core = self._loop.core
        if not core.has_failed:
            return None
        # The group also abstains without a report, as for non-finite gradients.
        return self._error or ManagerError(core.abstention)

    @contextmanager
    def phase(self, name: str) -> Generator[None]:
        """See ``Manager.phase``."""
        outer = self._phase
        self._enter_phase(name)
        try:
            yield
        finally:
            self._enter_phase(outer)

    def _enter_phase(self, name: str) -> None:
        self._phase = name
        self._runtime.touch()
        if not self._status.is_shut:
            self._runtime.control_thread.report(pb.RankFrame(busy=pb.RankBusy(phase=name)))

    # --- the end of training ---

    def compare_last_state(self) -> None:
        """Log a digest of the whole state, unless that is not the state of a commit."""
        lacks_update = self._status.is_unapplied and any(
            observer.applies_updates() for observer in self._job.parts.observers
        )
        is_state_of_commit = not (self._loop.core.catching_up or self._manager.in_step or lacks_update)
        if self._status.started and is_state_of_commit:
            self._runtime.sentinel.whole(self._loop.core.head)

    def compare_in_open_step(self) -> None:
        """Log a digest of the whole state in a step that has changed nothing yet, as right after a sync of DiLoCo."""
        core = self._loop.core
        is_running = self._status.started and not self._status.is_shut
        is_in_sync = not (core.catching_up or core.unverified)
        if is_running and is_in_sync:
            self._runtime.sentinel.whole(core.head)

    def _note_end(self, ended: Ended) -> None:
        for observer in self._job.parts.observers:
            observer.run_has_ended(ended)
