"""The one policy for saves: who writes, what a failure means, and who takes over from the writer.

A front end only writes its own format, in a function or block that ``Checkpoints`` runs.

After the last step, the other groups wait for the writer. Before that they continue, and keep the save's ``RestorePoint``. If the
next step commits without the writer, the new one writes what is missing, before it applies that step's update.
A writer whose save fails or is overdue, or whose storage is silent, gives up its role, and the next one makes up for the save.

A save passes through these methods of ``Checkpoints``:

    _begin      gives it the key by which all groups know it
    _saving     decides whether this group writes, and for a final save waits for the other groups
    _compare    reports digests of the state, in every group
    _writing    waits for the comparison, and runs the front end's code, after which the ranks agree on whether it has failed
    _report     logs the result, and tells the Lighthouse of a new checkpoint
"""

from __future__ import annotations

import contextlib
import logging
import sys
from collections.abc import Callable, Generator
from concurrent.futures import Future
from dataclasses import replace
from functools import partial
from typing import Any

from torch.optim import Optimizer

from lighthouse.common.messages import Head
from lighthouse.core.barrier_service import BarrierAction
from lighthouse.core.save_comparison import Agreement
from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.job.group.replica_group import ReplicaGroup
from torchft_plus.core.manager.job.peers.barriers import Barriers, key_of_call
from torchft_plus.core.manager.job.saves.backlog import Backlog
from torchft_plus.core.manager.job.saves.calls import Call, Pending, Repeatable, Request, RunningSave
from torchft_plus.core.manager.job.saves.comparison import SaveGate
from torchft_plus.core.manager.job.saves.restore_point import RestorePoint
from torchft_plus.core.manager.job.saves.saved_files import SavedFiles
from torchft_plus.core.manager.job.saves.storage import Storage
from torchft_plus.core.manager.job.saves.storage_errors import (
    SaveDeclined,
    cause_of,
    is_collective_error,
    is_storage_error,
)
from torchft_plus.core.manager.job.saves.storage_watch import Stakes, StorageWatch, ping
from torchft_plus.core.manager.job.saves.writer import Writer
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.process.settings_error import SettingsError
from torchft_plus.core.process.verify_orders import AUTOSAVE
from torchft_plus.core.state.errors import ModifiedInStepError, StateError
from torchft_plus.core.state.model.side_effects import no_new_state

logger = logging.getLogger(__name__)

_MAX_NAME = 300
_SKIPPED = "a checkpoint was skipped, because the storage is too slow or does not answer"
_OVERDUE = "a checkpoint is taking much longer than expected, so the storage may have stopped answering"
_FAILED_EVERYWHERE = (
    "saving has now failed in every group. Training continues, but until a save succeeds, a stop or the loss of all"
    " groups may cost every step since the last checkpoint"
)


def _is_survivable(request: Request, error: BaseException) -> bool:
    """Return whether training continues after an error in a save that does not come from the storage."""
    # Rejected settings and a lost rank concern more than this save.
    ends_group = isinstance(error, ManagerError | ConfigError | SettingsError) or is_collective_error(error)
    return request.automatic and isinstance(error, Exception) and not ends_group


def _is_owed(request: Request) -> bool:
    """Return whether another group makes up for this save. An autosave has a timer, and a strict one raises."""
    return request.name != AUTOSAVE and not request.strict


class Checkpoints:
    """Runs the saves of one rank. Unless a request is ``local``, all ranks of a group make the same calls."""

    def __init__(
        self,
        settings: Settings,
        status: RankStatus,
        writer: Writer,
        group: ReplicaGroup,
        barriers: Barriers,
        events: JobEvents,
        files: SavedFiles,
        gate: SaveGate,
    ) -> None:
        self._settings = settings
        self._status = status
        self._writer = writer
        self._role = writer.role
        self._group = group
        self._barriers = barriers
        self._events = events
        self._files = files
        self._gate = gate
        self.lost_last_save: OSError | None = None
        """The error that was raised because no group could write a last save."""
        self._repeatable: list[Repeatable] = []
        """The calls of ``save`` since the last commit. They are the final ones if the script ends now."""
        self._skipped: list[Repeatable] = []
        """Those calls that this group has skipped. It writes them after all if the script ends now."""
        self.stands_by = False
        """The last commit has elected another writer, and this group could replace it. Equal on all ranks."""
        self._pending: list[Pending] = []
        """The saves that it has left to that writer. ``step_finished`` takes over those that are missing, and drops all."""
        self._calls: dict[tuple[str, int], Call] = {}
        """The newest call for each name and step since the last commit."""
        self._in_background: list[Call] = []
        """This group's writes that have continued after their block. ``await_background`` marks them as ended."""
        self._backlog = Backlog(settings.busy_timeout_ms / 4000)
        self._unfinished: Call | None = None
        """The newest save, while the previous writer is still at it outside the quorum. Only rank 0 of the new one knows."""
        self.folder: tuple[Storage, str] | None = None
        """That of the last request that has named one. A front end that needs it before its request may set it."""
        self._is_final = False
        """No step follows the running call."""
        self._storage_waits = 0
        """How many of the running calls wait for this rank's storage."""
        self.watch = StorageWatch(settings, events, lambda: group.timeout_s, self._stakes)
        self._running: Request | None = None
        """The save whose block is running."""
        self.any_written = False
        """Whether this process has completed a save."""
        self.undone_optimizers: list[Optimizer] = []
        """Those in which a write has created state, which was removed again. A front end may let all groups create it."""

    @contextlib.contextmanager
    def saving(self, request: Request) -> Generator[RunningSave]:
        """Run the block as one save. Only where ``is_writer_group`` is true may it write.

        A failure of the storage is reported, and ends the block without an exception.

        Raises:
            OSError: a ``strict`` save failed, or a last one failed in every group and this was the last to try.
        """
        with self._saving(self._begin(request)) as save:
            yield save

    def save(self, request: Request, write: Callable[[RunningSave], object]) -> bool:
        """Like ``saving``, for a script that may not know its last save. Return whether this group has written.

        If no step follows, ``complete`` treats the save as a last one, and may call ``write`` then.
        """
        call = self._begin(request)
        holds_head = self._role.head is not None and self._role.holds_state
        if holds_head and not (request.last or request.every_group):
            self._repeatable.append(Repeatable(call, write, self._writer.weights.watch()))
        save = self._run(call, write)
        if save.skipped:
            self._skipped.append(Repeatable(call, write, self._writer.weights.watch()))
        return save.written

    def run(self, request: Request, write: Callable[[RunningSave], object]) -> RunningSave:
        """Like ``saving``, for a front end that knows its last save. ``write`` may be called within the next step."""
        return self._run(self._begin(request), write)

    def survives(self, error: BaseException) -> bool:
        """Return whether the running save treats this error like a failure of the storage."""
        return self._running is not None and _is_survivable(self._running, error)

    # --- a save, in the order in which it runs --------------------------------------------------------------

    def _begin(self, request: Request) -> Call:
        """Record a request, in every group, and give it its key."""
        self._files.save_requested(request.name, (self._role.head or Head()).step)
        self._in_background = [
            call for call in self._in_background if call.head == self._role.head or not call.reported.is_set()
        ]
        self.folder = request.folder or self.folder
        if request.name != AUTOSAVE:
            self._unfinished = None
        key = self._barriers.key_of(request.name)
        call = Call(request, self._role.head or Head(), key, self._role.is_leaving)
        self._calls[request.name, self._step(call)] = call
        return call

    def _run(self, call: Call, write: Callable[[RunningSave], object]) -> RunningSave:
        """Call ``write`` if this group writes. A group that stands by keeps it for a takeover."""
        request = call.request
        is_left_to_writer = self.stands_by and not (self._writer.is_writer_group or request.every_group)
        if is_left_to_writer and not request.last:
            self._keep_for_takeover(call, write)
        with self._saving(call) as save:
            if save.is_writer_group:
                write(save)
        return save

    def _keep_for_takeover(self, call: Call, write: Callable[[RunningSave], object]) -> None:
        """Remember the save and the current state until the next step has finished."""
        restore_point = None
        try:
            restore_point = self._writer.restore_point(call.request.omits)
        except Exception as error:
            if not (isinstance(error, StateError) or _is_survivable(call.request, error)):
                raise
        self._pending.append(Pending(call, write, self._writer.weights.watch(), restore_point))

    @contextlib.contextmanager
    def _saving(self, call: Call) -> Generator[RunningSave]:
        with self._watching(is_final=call.request.last), self._taking_part(call) as save:
            yield save

    @contextlib.contextmanager
    def _taking_part(self, call: Call) -> Generator[RunningSave]:
        """Decide whether this group writes, and run the block accordingly."""
        request = call.request
        role = self._role
        writes = self._writer.is_writer_group or (request.every_group and role.holds_state)
        holds_head = role.holds_state and role.head is not None
        if not writes and holds_head and not role.is_leaving:
            self._emit("save_due", call, writer=role.writer)

        # No later commit can show that the writer is gone, so the barrier service says whose turn it is (rule E2).
        no_step_follows = request.last or role.is_leaving
        takes_turns = no_step_follows and holds_head and not request.every_group
        if takes_turns or not writes:
            self._compare(call)
        if takes_turns:
            writes = self._await_verdict(call) is BarrierAction.WRITE
        if takes_turns and not writes:
            self._report_if_outvoted(call)
        if not writes:
            yield self._save_without_writing()
            return

        with self._writing(call) as save:
            yield save

        is_only_attempt = request.last and not takes_turns
        is_outvoted = call.comparison is not None and call.comparison.agreement is Agreement.OUTVOTED
        is_left_to_majority = is_only_attempt and is_outvoted  # With ``every_group``, those groups write too.
        if is_left_to_majority:
            self._report_if_outvoted(call)
        if call.failure and (request.strict or (is_only_attempt and not is_left_to_majority)):
            raise OSError(call.failure) from call.error
        if takes_turns:
            self._conclude_final_save(call, is_last=request.last)

    def _compare(self, call: Call) -> None:
        """Report this group's digests for the save, once. Only the writer knows of a save within another one."""
        if not call.is_offered and self._running is None:
            call.is_offered = True
            call.comparison = self._gate.offer(call.key, call.request.local, call.request.misuse)

    def _objection(self, call: Call) -> str:
        """Return why this group's state must not be written, or an empty string (rule E10)."""
        if call.is_taken_over:
            return ""  # The vote of the running step has compared it.
        self._compare(call)
        if call.comparison is None:
            return ""
        return self._gate.objection(
            call.comparison, no_step_follows=call.request.last or self._role.is_leaving
        )

    def _report_if_outvoted(self, call: Call) -> None:
        if call.comparison is not None:
            self._gate.report_if_outvoted(call.comparison)

    def _save_without_writing(self) -> RunningSave:
        return RunningSave(is_writer_group=False, rank=0, progress=self._writer.progress)

    @contextlib.contextmanager
    def _writing(self, call: Call, restore_point: RestorePoint | None = None) -> Generator[RunningSave]:
        """Run the block as this group's attempt to write. A failure of the storage is reported, and not raised."""
        request = call.request
        save = self._begin_attempt(call, restore_point)
        with self._writer.busy("saving"), self._needing_storage():
            if request.misuse and not request.local:
                self._group.check_all_ranks(request.misuse)
            if objection := self._objection(call):
                yield self._decline(call, objection)
                return
            may_be_skipped = request.periodic and not request.last
            if may_be_skipped and not self._wait_for_storage(request):
                yield self._skip(call)
                return
            self._files.restore()
            outer = self._running
            self._running = request
            try:
                with self._leaving_optimizers_alone():
                    yield save
                if request.last:
                    self._end_background_write(save)
            except BaseException as error:  # torch's CheckpointException is no Exception.
                if not (is_storage_error(error) or _is_survivable(request, error)):
                    raise
                call.error = error
            finally:
                self._running = outer
            cause = self._cause_in_group(call)
            if save.background is None or cause:
                self._report(call, cause, save)
                self._mark(call, "failed" if cause else "written")
        save.written = not cause
        if save.background is not None and not cause:
            self._in_background.append(call)
            self._backlog.add(save.background)
            save.background.add_done_callback(lambda ended: self._report_background_write(call, ended, save))

    @contextlib.contextmanager
    def _leaving_optimizers_alone(self) -> Generator[None]:
        """Undo the creation of state in the block. Before the first step, the groups still take theirs from one another."""
        grown: list[Optimizer] = []
        try:
            with no_new_state(self._writer.optimizers() if self._status.started else ()) as grown:
                yield
        finally:
            self.undone_optimizers += grown

    def _begin_attempt(self, call: Call, restore_point: RestorePoint | None) -> RunningSave:
        """Forget the result of any earlier attempt, announce this one, and return what the front end's code gets."""
        save = RunningSave(
            is_writer_group=True,
            rank=self._settings.group_rank,
            progress=lambda: restore_point.progress if restore_point else self._writer.progress(),
        )
        save.restore_point = restore_point
        save.committed = lambda: self._log_as_saved(call, save)
        call.failure = ""
        call.error = None
        call.logged_as_saved = False
        call.is_own = True
        self._emit("saving", call)
        self._mark(call, "reached")
        return save

    def _wait_for_storage(self, request: Request) -> bool:
        """Return whether a periodic save goes ahead, the same on all ranks. That of a leaving group always does."""
        if self._backlog.is_writing and request.folder is not None:
            self._backlog.ping(partial(ping, *request.folder))
        # The wait is bounded, and the stock job has it too. So the other groups wait, and this one keeps its place.
        with self._writer.phase("waiting for the storage"):
            is_free = self._backlog.wait(request.probe if self._settings.group_rank == 0 else None)
            answers = self._group.exchange([is_free, self._status.is_leaving])
        return all(free for free, _ in answers) or any(leaving for _, leaving in answers)

    def _skip(self, call: Call) -> RunningSave:
        logger.warning("step %d: %s", self._step(call), _SKIPPED)
        self._emit("not_saved", call, text=_SKIPPED)
        # If the storage is only slow, a second writer would take bandwidth from the first.
        is_writing, is_silent = zip(
            *self._group.exchange([self._backlog.is_writing, self._backlog.is_silent]), strict=True
        )
        if any(is_silent) or not any(is_writing):
            self._role.save_failed(call.head.step, is_owed=_is_owed(call.request))
        save = self._save_without_writing()
        save.skipped = True
        return save

    def _decline(self, call: Call, objection: str) -> RunningSave:
        """Fail this group's attempt, so that another group takes the save over like any that is missing."""
        save = self._save_without_writing()
        call.error = SaveDeclined(objection)
        # Nothing was written, so nothing may be discarded.
        self._report_failure(call, objection, has_ended=False)
        call.reported.set()
        self._mark(call, "failed")
        return save

    def _end_background_write(self, save: RunningSave) -> None:
        """Wait for the write that the block has left running, if any, and raise its error."""
        if save.background is not None:
            save.background.result(self._settings.busy_timeout_ms / 1000)
            save.background = None

    def _cause_in_group(self, call: Call) -> str:
        """Return why the block has failed on any rank, or an empty string."""
        own = "" if call.error is None else cause_of(call.error)
        if call.request.local:
            return own
        replies = self._group.exchange({"cause": own})
        # Any other reply is from an exchange within the block, which this rank has skipped.
        if not all(isinstance(reply, dict) and "cause" in reply for reply in replies):
            raise ManagerError(
                f"this rank has ended a save in which the others still wait for it. {own}"
            ) from call.error
        return next((reply["cause"] for reply in replies if reply["cause"]), "")

    def _report_background_write(self, call: Call, future: Future[Any], save: RunningSave) -> None:
        """Report a background write, on its own thread."""
        call.error = OSError("the write was cancelled") if future.cancelled() else future.exception()
        self._report(call, "" if call.error is None else cause_of(call.error), save)

    def _report(self, call: Call, cause: str, save: RunningSave | None) -> None:
        """Report the result of an attempt. ``save`` is None if the write has been given up, but may still be running."""
        if cause or save is None:
            self._report_failure(call, cause, has_ended=save is not None)
        else:
            self.any_written = True
            self._log_as_saved(call, save)
            if save.resumable and call.head.step:
                self._writer.disk_saved(call.head)
                self._role.save_succeeded()
        call.reported.set()

    def _report_failure(self, call: Call, cause: str, has_ended: bool) -> None:
        """Log a failed attempt, offer the writer's role to the others, and remove the files of a write that ``has_ended``."""
        call.failure = f"a checkpoint could not be written ({cause})"
        text = call.failure
        if call.request.has_strict_option and not (call.request.strict or call.request.last):
            text += ". To get an OSError instead, pass strict=True to save_checkpoint"
        is_declined = isinstance(call.error, SaveDeclined)
        logger.error("step %d: %s", self._step(call), text, exc_info=None if is_declined else call.error)
        self._emit("not_saved", call, text=text)

        other_writer_may_succeed = not (call.is_taken_over or is_declined)
        if other_writer_may_succeed:
            is_fault_of_storage = call.error is None or is_storage_error(call.error)
            self._role.save_failed(call.head.step, is_owed=is_fault_of_storage and _is_owed(call.request))
            training_continues = not (call.request.last or self._role.is_leaving)
            if self._role.all_others_have_failed and training_continues:
                self._warn(call, _FAILED_EVERYWHERE)

        if has_ended and call.request.discard is not None and self._settings.group_rank == 0:
            with contextlib.suppress(OSError):
                call.request.discard()

    def _log_as_saved(self, call: Call, save: RunningSave) -> None:
        if not call.logged_as_saved:
            call.logged_as_saved = True
            path = save.paths[-1] if save.paths else without_password(save.url)
            self._emit("saved", call, resumable=save.resumable, path=path)
            self._files.saved(call.request.name, save.paths, call.head.step)

    # --- final saves, which the groups try in turn ----------------------------------------------------------

    def _await_verdict(self, call: Call) -> BarrierAction:
        """Wait for the barrier service's verdict on a last save."""

        def ask() -> BarrierAction:
            return self._barriers.await_save(call.key, lambda: self._emit("save_settled", call))

        with self._writer.busy("saving" if self._role.is_writer_group else "waiting for the writer"):
            if call.request.local:
                return ask()
            return BarrierAction(self._group.from_leader(ask))

    def _conclude_final_save(self, call: Call, is_last: bool) -> None:
        """Wait for the verdict after this group's turn. If all groups have failed, raise for a last save, or else warn."""
        error = self._error_after(call, self._await_verdict(call))
        if error is None:
            self._report_if_outvoted(call)
            return
        if is_last:
            self.lost_last_save = error
            raise error
        self._warn(call, "no group could write a checkpoint before leaving")

    def _error_after(self, call: Call, verdict: BarrierAction) -> OSError | None:
        """Return the error to raise, if the save has failed in every group and this one was the last to try."""
        if verdict is not BarrierAction.FAILED or not self._role.is_writer_group:
            return None
        error = OSError(
            f"the job's last save is missing: {call.failure or 'another rank could not write it'}"
        )
        error.__cause__ = call.error
        return error

    # --- taking over within the next step -------------------------------------------------------------------

    def step_finished(self) -> None:
        """Write the previous writer's missing saves, if this step has made this group the writer.

        Call on all ranks after the step's election, and before its update.
        """
        role = self._role
        pending = self._pending
        self._pending = []
        # The earlier saves are not the final ones, and their callbacks may hold much memory.
        self._repeatable = [save for save in self._repeatable if save.call.head == role.head]
        self._skipped = [save for save in self._skipped if save.call.head == role.head]
        self._calls = {which: call for which, call in self._calls.items() if call.head == role.head}
        # A writer that was outbid is alive, and has made its own saves.
        is_new_writer = self.stands_by and role.is_writer_group and not role.was_outbid
        self.stands_by = role.holds_state and not role.is_writer_group and not self._status.windowed
        self._gate.step_finished()
        self.watch.stop()
        if is_new_writer:
            self._take_over_missing(pending)
        if self._settings.group_rank == 0:
            self._follow_up()

    def _follow_up(self) -> None:
        """Give up the role if a write is overdue, and ask for a new save in place of one that has not happened."""
        role = self._role
        if role.must_ask_for_save:
            self._files.ask_for_save()
        if self._in_background and self._backlog.has_become_overdue(self._group.timeout_s):
            overdue = self._in_background[-1]
            self._warn(overdue, _OVERDUE)
            role.save_failed(self._status.head.step, is_owed=_is_owed(overdue.request))
        if (call := self._unfinished) is not None:
            fate = self._barriers.fate_of(call.head, call.key, wait=False)
            if fate is BarrierAction.WRITE:
                self._files.ask_for_save()
            if fate is not BarrierAction.WAIT:
                self._unfinished = None

    def _take_over_missing(self, pending: list[Pending]) -> None:
        """Ask the barrier service which of the ``pending`` saves nobody has written, and write those."""
        with self._writer.busy("saving") if pending else contextlib.nullcontext():
            missing = self._group.from_leader(
                lambda: [save.call.key for save in pending if self._is_missing(save.call)]
            )
            for save in pending:
                if save.call.key in missing:
                    self._take_over(save)

    def _is_missing(self, call: Call) -> bool:
        fate = self._barriers.fate_of(call.head, call.key, wait=call.request.decides_output)
        if (
            fate is BarrierAction.WAIT and not call.request.periodic
        ):  # Nobody reports the end of a background write.
            self._unfinished = call
        return fate is BarrierAction.WRITE

    def _take_over(self, pending: Pending) -> None:
        """Write a save of the step before. This group may be the last that holds the state, so no failure may end it."""
        call = pending.call
        call.request = replace(call.request, strict=False, periodic=False, misuse="")
        call.is_taken_over = True
        logger.warning("step %d: %s takes over a save", self._step(call), self._settings.replica_id)
        with self._writing(call, pending.restore_point) as save, contextlib.ExitStack() as stack:
            problem = ""
            try:
                if pending.restore_point is None or pending.weights_changed():
                    raise ModifiedInStepError("the state has changed")
                stack.enter_context(pending.restore_point.tensors_restored())
            except StateError as error:
                problem = f"its writer is gone, and in the other groups {error} since"
            if not call.request.local:  # All ranks write, or none does.
                problem = next(filter(None, self._group.exchange(problem)), "")
            if problem:
                raise OSError(problem)
            try:
                pending.write(save)
                self._end_background_write(save)  # It may still read the restored tensors.
            except ManagerError:
                raise
            except Exception as error:
                if is_storage_error(error):
                    raise
                # ``_writing`` reports an OSError as a failed save, and lets training continue.
                raise OSError(f"it could not be taken over within a step: {cause_of(error)}") from error

    # --- when the script ends, or the group leaves ----------------------------------------------------------

    def complete(self, hold: bool) -> OSError | None:
        """Complete this group's saves. With ``hold``, wait until those since the last commit are written somewhere.

        Returns:
            The error to raise, if such a save has failed in every group and this was the last to try.
        """
        self.stands_by = False
        self._pending = []
        skipped = self._take_skipped()
        with self._watching(is_final=True):
            self.await_background()
            if self._role.holds_state:
                for earlier in skipped:
                    earlier.call.make_last()
                    self._repeat(earlier)
            repeatable = self._repeatable
            self._repeatable = []
            if not hold or not self._role.holds_state:
                return None
            return self._settle_as_last(repeatable)

    def _take_skipped(self) -> list[Repeatable]:
        """Empty ``_skipped``, and return those of its saves that can still be written."""
        skipped = self._skipped
        self._skipped = []
        has_raised = not isinstance(sys.exception(), SystemExit | None)
        # A save needs all ranks, and an exception may have struck only some of them, or within a step.
        if skipped and has_raised and not self._group.all_ranks_are_between_steps(self._status.is_in_step):
            return []
        return skipped

    def await_background(self) -> None:
        """Wait for the writes that continue in the background, for at most ``busy_timeout`` each."""
        running = self._in_background
        self._in_background = []
        if self._role.is_leaving:
            self._start_watch()
        for call in running:
            if not call.reported.is_set():
                with self._writer.busy("saving"), self._needing_storage():
                    if not call.reported.wait(self._settings.busy_timeout_ms / 1000):
                        self._report(call, "the write did not end within busy_timeout_ms", None)
            # The keys start over when the group leaves, so an earlier key may then mean another save.
            if call.is_among_leavers == self._role.is_leaving:
                self._mark(call, "failed" if call.failure else "written")

    def _settle_as_last(self, saves: list[Repeatable]) -> OSError | None:
        """Wait until some group has written each save of the last commit (rule E2). Return the first error to raise."""
        error = None
        for earlier in saves:
            call = earlier.call
            if call.head != self._role.head:
                continue
            call.make_last()
            if call.request.local and self._settings.group_rank != 0:
                continue
            self._barriers.mark_passed(call.key)
            verdict = self._await_verdict(call)
            if verdict is BarrierAction.WRITE:
                self._repeat(earlier)
                verdict = self._await_verdict(call)
            if verdict is BarrierAction.CONTINUE:
                self._report_if_outvoted(call)
            error = error or self._error_after(call, verdict)
        return error

    def _repeat(self, earlier: Repeatable) -> None:
        """Write a save whose call has already returned. It fails if the weights have changed since."""
        with self._writing(earlier.call) as save:
            if earlier.weights_changed():
                raise OSError("the script has changed the weights since it asked for this save")
            earlier.write(save)

    def must_repeat(self, name: str, step: int) -> bool:
        """Return whether a group that has left must ask again for a save that was due after its last commit.

        For a format that is overwritten in place, where a complete save is not written twice. Call on all ranks, after
        ``await_background``. The group that then gets its turn is the only one that writes.
        """
        call = self._calls.get((name, step))
        first_key = key_of_call(name, 1)
        is_last_holder = self._role.is_leaving and self._role.holds_state

        def decide() -> bool:
            if call is None or not call.is_own:
                return is_last_holder and self._barriers.is_left_to_leavers(call.key if call else first_key)
            if call.failure or not call.logged_as_saved:
                return True
            if is_last_holder:  # The others may not know of its end, and wait in their repetition.
                self._barriers.mark(first_key, "written")
            return False

        return self._group.from_leader(decide)

    # --- storage that hangs (rule E12) ----------------------------------------------------------------------

    @contextlib.contextmanager
    def _watching(self, is_final: bool) -> Generator[None]:
        """Watch the storage in the block. During training the watch lasts until the next commit."""
        was_final = self._is_final
        self._is_final |= is_final
        self._start_watch()
        try:
            yield
        finally:
            self._is_final = was_final
            is_over = self._status.has_left or (is_final and not self._role.is_leaving)
            if is_over and not was_final:
                self.watch.stop()

    def _start_watch(self) -> None:
        role = self._role
        if self.folder is not None and role.head is not None and role.holds_state and len(role.members) > 1:
            self.watch.start(self.folder, role.head, is_final=self._is_final or role.is_leaving)

    @contextlib.contextmanager
    def _needing_storage(self) -> Generator[None]:
        self._storage_waits += 1
        try:
            yield
        finally:
            self._storage_waits -= 1

    def _stakes(self) -> Stakes:
        role = self._role
        has_failed = any(call.failure for call in list(self._calls.values()))
        return Stakes(
            holds_up=self._storage_waits > 0 or role.is_leaving or (self._is_final and role.is_writer_group),
            can_take_over=self._settings.group_rank == 0 and role.holds_state and not has_failed,
            is_writing=self._backlog.is_writing,
        )

    # --- marks and events -----------------------------------------------------------------------------------

    def _mark(self, call: Call, state: str) -> None:
        """Tell the barrier service the state of a save, unless a later commit has followed or every group writes it."""
        if call.head == self._role.head and not call.request.every_group:
            self._barriers.mark(call.key, state)

    def _step(self, call: Call) -> int:
        return call.head.step if call.request.step is None else call.request.step

    def _warn(self, call: Call, text: str) -> None:
        logger.error("step %d: %s", self._step(call), text)
        self._events.warn(text)

    def _emit(self, kind: str, call: Call, **fields: Any) -> None:
        if self._settings.group_rank == 0:
            request = call.request
            name = request.name[-_MAX_NAME:]
            if request.decides_output:
                fields["best"] = True
            elif request.automatic or request.periodic or not name:
                fields["periodic"] = True
            self._events.emit(
                kind, step=self._step(call), last=request.last, name=name, commit=call.head.step, **fields
            )
