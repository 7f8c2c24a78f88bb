"""Saves the last commit when a fault of the program may destroy its only copy (rule E11).

That is so when the last holder of the state raises, before the holders take over the work in which a peer has raised, and
before the step in which this group has failed earlier. It also saves before a group repeats a batch on which a peer has
raised, because a second failure ends the run. A group that leaves on request saves in ``Leaving`` instead.
"""

from __future__ import annotations

import logging
import math
import os
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, closing, nullcontext

from torch.optim.lr_scheduler import LRScheduler

from lighthouse.common.event_schema import Refusal
from lighthouse.common.wire import MAX_TEXT_CHARS
from lighthouse.core.barrier_service import RAISED, WHO_HAS_RAISED, Answer, BarrierAction
from torchft_plus.core.config.options import FAULT_STEP_VARIABLE
from torchft_plus.core.manager.job.bad_batches import BatchFailure, failures_in
from torchft_plus.core.manager.job.batch_blame import BatchBlame
from torchft_plus.core.manager.job.folders import lost_claims
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.peers.barrier_client import BarrierClient
from torchft_plus.core.manager.job.saves.storage_errors import cause_of, is_collective_error, is_failure
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.training.outcome import ManagerError, StepPlan
from torchft_plus.core.process import deadlines
from torchft_plus.core.process.patching import replaced
from torchft_plus.core.state.model.sources import ValuesSource
from torchft_plus.pb import peer_pb2 as pb

logger = logging.getLogger(__name__)

type View = Callable[[], AbstractContextManager[object]]


def may_end_all_holders(micro_batches: int, holders: int) -> bool:
    """Return whether each of the remaining ``holders`` may get a part of the work that one further group had."""
    return math.ceil(micro_batches / (holders + 1)) >= holders


def has_other_holder(live_others: int, members: int, contributors: int) -> bool:
    """Return whether one of the other live members of the last commit is sure to hold its state. The rest may be joiners."""
    return live_others > members - contributors


def _lines_in(answer: Answer) -> list[str]:
    """Return the failures on batches that the barrier service knows of, the earliest first."""
    return [str(line) for _, line in sorted(answer.results.items())]


class LastCopy(StepObserver):
    """Decides on one rank when the state is at risk. The front ends write it, in ``StepObserver.save_at_risk``.

    Args:
        job, runtime: the Manager's.
    """

    stage = Stage.AUTOMATIC_SAVES

    def __init__(self, job: JobServices, runtime: Runtime) -> None:
        self._job = job
        self._runtime = runtime
        self._fault_step = int(os.environ.get(FAULT_STEP_VARIABLE) or 0)
        """The last commit before an earlier process of this group has crashed or hung, or 0."""
        self._has_raised = False
        self._blame = BatchBlame(job)
        job.parts.add(self._blame)
        self.lost_claim = ""
        """Why the process must exit with status 2 although it may finish its steps, or an empty string."""
        lost_claims.stop_with(job.settings, self._stop)

    def _stop(self, reason: str, cause: Refusal) -> bool:
        """Halt the run at its next vote, so that it saves on leaving (rule M34). See ``lost_claims``."""
        status = self._job.status
        if not self._job.writer.role.committed or status.has_left:
            return False
        self.lost_claim = reason
        self._runtime.loop.core.halt(pb.Halt(code=cause.value, reason=reason[:MAX_TEXT_CHARS]))
        return True

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        """Save before the step of an earlier fault. That may strike before the step begins, so also save one step earlier."""
        is_near_fault = self._fault_step and plan.step in (self._fault_step, self._fault_step + 1)
        if not (is_near_fault and at_boundary) or self._job.status.windowed:
            return
        if self._job.writer.is_writer_group and self._can_save():
            self._save(f"this group has failed after step {self._fault_step} before", within_step=False)

    def before_taking_over(self, top_up: Collection[int]) -> None:
        """Call on all ranks before a top-up. Only work in which a peer has raised is a risk, so a kill costs no save."""
        job = self._job
        quorum = job.status.quorum
        if quorum is None or not self._savers():
            return

        def who_has_raised() -> tuple[bool, list[str]]:
            answer = self._ask(WHO_HAS_RAISED) or Answer(BarrierAction.CONTINUE)
            return answer.verdict is BarrierAction.FAILED, _lines_in(answer)

        has_peer_raised, lines = job.group.from_leader(who_has_raised)
        failures = self._blame.note_peers(failures_in(lines))
        if may_end_all_holders(self._runtime.loop.core.batch.shards, quorum.contributors):
            saves = has_peer_raised and quorum.replica_rank == 0
        else:
            saves = bool(failures) and failures[0].held in top_up
        if saves and self._can_save():
            self._save("this group takes over the work in which another one has failed", within_step=True)

    def raised(
        self, error: BaseException | None, has_whole_update: bool | None = None, view: View = nullcontext
    ) -> None:
        """Call when ``error`` ends this rank's training. Only the first such call acts, and none raises.

        Args:
            error: does not count if it is None, asks for an exit, or follows from the loss of a rank.
            has_whole_update: whether the loop has made all changes that follow the last commit, if the caller knows.
            view: returns the block within which the state is saved. It is entered on all ranks or on none.
        """
        if error is None or not is_failure(error) or self._has_raised:
            return
        self._has_raised = True
        if isinstance(error, ManagerError) or is_collective_error(error):
            return
        job = self._job
        failure = self._blame.failure_of(error) if self._is_training() else None
        answer = self.ends(f"it ends with {cause_of(error)}", has_whole_update, view, failure)
        if failure is not None and answer is not None:
            is_saved = job.writer.step_on_disk >= job.status.head.step or not self._can_save()
            self._blame.judge(error, failure, failures_in(_lines_in(answer)), bool(answer.awaited), is_saved)

    def ends(
        self,
        reason: str,
        has_whole_update: bool | None = None,
        view: View = nullcontext,
        failure: BatchFailure | None = None,
    ) -> Answer | None:
        """Like ``raised``, for a rank that ends itself for ``reason``. Return the barrier service's answer, if any."""
        job = self._job
        status = job.status
        if not self._is_training() or not (failure or self._savers()):
            return None
        answer = None
        try:
            answer = self._ask(RAISED, failure)
            is_on_disk = job.writer.step_on_disk >= status.head.step
            if is_on_disk or not self._can_save() or self._is_relieved(answer):
                return answer
            is_whole = status.is_in_step or self._is_between_steps(has_whole_update)
            own = [
                is_whole,
                status.head.step,
                status.is_in_step,
            ]
            # The other ranks may not have raised, and wait for this one in a collective.
            ranks = job.group.separate_exchange("last copy")(own, self._runtime.timeouts.current.shutdown_ms)
            if own[0] and all(rank == own for rank in ranks):
                within_step = status.is_in_step and not status.windowed
                with view():
                    self._save(f"no other group holds the state, and {reason}", within_step)
        except Exception as error:  # noqa: BLE001 - the first error is the one that ends the process
            logger.error("step %d is not saved: %s", status.head.step, cause_of(error))
        return answer

    def _is_training(self) -> bool:
        status = self._job.status
        return status.started and not (status.has_left or status.has_ended)

    def _savers(self) -> list[StepObserver]:
        return [observer for observer in self._job.parts.observers if observer.has_place_to_save()]

    def _can_save(self) -> bool:
        """Return whether this process has committed the last step, and has a place for it."""
        job = self._job
        core = self._runtime.loop.core
        is_in_sync = job.state.holds_state and not (core.catching_up or core.unverified)
        return (
            is_in_sync and job.writer.role.committed and job.writer.role.holds_state and bool(self._savers())
        )

    def _ask(self, question: str, failure: BatchFailure | None = None) -> Answer | None:
        """Ask on a stream of its own, because the group's belongs to rank 0."""
        reached = frozenset([] if failure is None else [failure.as_mark()])
        head = self._job.status.head
        with closing(BarrierClient(self._job.settings)) as link:
            return link.ask(deadlines.WRITERS_REPORT_S, head=head, waits_for=question, reached=reached)

    def _is_relieved(self, answer: Answer | None) -> bool:
        last = self._job.status.last_outcome
        if answer is None or last is None:
            return False
        members = self._job.writer.role.members
        return has_other_holder(
            len(set(answer.awaited).intersection(members)), len(members), last.contributors
        )

    def _is_between_steps(self, has_whole_update: bool | None) -> bool:
        """Return whether the state is certainly that with which the next step would begin.

        A script may change its state after the optimizer's step, and nothing shows whether the exception has cut that short.
        """
        job = self._job
        if job.status.windowed or job.status.is_unapplied:
            return False
        if has_whole_update is not None:
            return has_whole_update
        if any(observer.has_requested_step() for observer in job.parts.observers):
            return True
        if job.state.obstacles_to_catch_up() or len(job.state.optimizers()) > 1:
            return False
        return all(
            isinstance(source.owner, LRScheduler) and source.owner.last_epoch == job.status.head.step
            for name, source in job.state.sources.items()
            if isinstance(source, ValuesSource) and source.shared and name != "torchft_plus"
        )

    def _save(self, reason: str, within_step: bool) -> None:
        """Save as the writer, and without a comparison. The elected writer may be dead, and no other group makes the call."""
        job = self._job
        own = job.settings.replica_id
        logger.warning("step %d is saved, because %s", job.status.head.step, reason)
        with job.writer.busy("saving"), replaced(job.writer.role, writer=own, members=(own,)):
            job.saves.checkpoints.await_background()
            for observer in self._savers():
                observer.save_at_risk(within_step)
