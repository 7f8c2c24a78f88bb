"""The one policy for saves: who writes, what a failure means, and who takes over from the writer.

A front end only writes its own format, in a function or block that ``Checkpoints`` runs.

After the last step, the other groups wait for the writer. Before that they continue, and keep the save's ``RestorePoint``. If the
next step commits without the writer, the new one writes what is missing, before it applies that step's update.
"""

from __future__ import annotations

import contextlib
import sys
import threading
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field, replace
from typing import Any

from lighthouse.common.messages import Head
from lighthouse.core.barrier_service import BarrierAction
from torchft_plus.core.config.strict_table import ConfigError
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.loggers import get_logger
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.job.group.replica_group import ReplicaGroup
from torchft_plus.core.manager.job.peers.barriers import Barriers, key_of_call
from torchft_plus.core.manager.job.saves.backlog import Backlog
from torchft_plus.core.manager.job.saves.restore_point import RestorePoint
from torchft_plus.core.manager.job.saves.saved_files import SavedFiles
from torchft_plus.core.manager.job.saves.storage_errors import (
    SaveDeclined,
    cause_of,
    is_collective_error,
    is_storage_error,
)
from torchft_plus.core.manager.job.saves.writer import Writer
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.process.settings_error import SettingsError
from torchft_plus.core.state.errors import ModifiedInStepError, StateError

logger = get_logger("core.manager.job.checkpoints", former="manager.job.checkpoints")

_MAX_NAME = 300
_SKIPPED = "a checkpoint was skipped, because the storage is too slow or does not answer"
_FAILED_EVERYWHERE = (
    "saving has now failed in every group. Training continues, but until a save succeeds, a stop or the loss of all"
    " groups may cost every step since the last checkpoint"
)


class Save:
    """What ``Manager.saving`` yields.

    Attributes:
        is_writer_group: this group writes. The same on all its ranks, as a sharded save needs.
        is_writer: this process is rank 0 of that group.
        written: after the block, whether this group has written without an error.
    """

    def __init__(self, is_writer_group: bool, rank: int, progress: Callable[[], dict[str, Any]]) -> None:
        self.is_writer_group = is_writer_group
        self.is_writer = is_writer_group and rank == 0
        self.written = False
        self._progress = progress

    @property
    def progress(self) -> dict[str, Any]:
        """The result of ``Manager.progress``, to be stored with the state."""
        return self._progress()


class RunningSave(Save):
    """A ``Save`` with the members that only our own front ends use."""

    resumable = True
    """Whether training can resume from what is written. Such checkpoints are reported to the Lighthouse."""
    skipped = False
    """This group is the writer, but the storage is behind. ``is_writer_group`` is then False."""
    background: Future[Any] | None = None
    """Set this if the write continues after the block. On rank 0 its result must cover all ranks."""
    committed: Callable[[], object] = staticmethod(lambda: None)
    """Call once all ranks have written, if older checkpoints are removed next. A death meanwhile then loses no save."""
    paths: Sequence[str] = ()
    """The absolute paths of the local files or folders that it writes, the checkpoint last. See ``SavedFiles``."""
    url = ""
    """The checkpoint's URL, if it has no ``paths``."""
    restore_point: RestorePoint | None = None
    """Set if the save is taken over within the next step. The registered tensors and ``progress`` are those of the request."""


@dataclass(frozen=True, slots=True)
class Request:
    """A save that a script or framework asks for. Every group that holds the state makes the same requests."""

    name: str = ""
    """Tells the saves of one step apart, for example by their folder. It must not differ between the groups."""
    last: bool = False
    """No step follows. The other groups wait for the writer, and one takes over if it dies or fails."""
    step: int | None = None
    """The step for logs, if the front end counts other steps than commits."""
    discard: Callable[[], object] | None = None
    """Removes what a failed write has left. Called on rank 0."""
    local: bool = False
    """The other ranks of the group take no part, and may not make the call."""
    every_group: bool = False
    """Every group that holds the state writes."""
    strict: bool = False
    """A failed write raises ``OSError`` at once."""
    automatic: bool = False
    """A trainer's loop or the Manager asks for it, so no script expects an exception. An error of any type is then
    treated like a failure of the storage."""
    has_strict_option: bool = False
    """The script could have asked for that, which the report of a failure then says."""
    periodic: bool = False
    """A write in the background that a later one replaces. It is skipped if the storage is behind. Equal on all ranks."""
    probe: Callable[[], object] | None = None
    """Reads the storage, on a thread of rank 0. A periodic save needs it if its block would wait for silent storage."""
    misuse: str = ""
    """Advice for a script that makes the call only on rank 0. If given, that is detected once rank 1 has continued."""
    omits: tuple[str, ...] = ()
    """Registered sources that it does not read. A group that may take it over need not keep their state."""
    decides_output: bool = False
    """No later save replaces it, as with the best checkpoint. If the next step commits without a writer that is still
    writing it, the update waits for that group, so that the save can be taken over until it exists."""


@dataclass(slots=True)
class _Call:
    request: Request
    head: Head
    key: str
    """Identifies the save at the barrier service."""
    is_among_leavers: bool
    """The group had left when it made the call. The keys start over there."""
    is_own: bool = False
    """It has been this group's turn to write."""
    failure: str = ""
    error: BaseException | None = None
    logged_as_saved: bool = False
    is_taken_over: bool = False
    """It is written within the next step, where it can fail although this group's storage works."""
    reported: threading.Event = field(default_factory=threading.Event)

    def make_last(self) -> None:
        self.request = replace(self.request, last=True, strict=False, periodic=False, misuse="")


@dataclass(slots=True)
class _Repeatable:
    call: _Call
    write: Callable[[RunningSave], object]
    weights_changed: Callable[[], bool]
    """Compares the weights with those at the time of the request."""


@dataclass(slots=True)
class _Pending(_Repeatable):
    """A save that this group has left to the writer."""

    restore_point: RestorePoint | None
    """None if the state could not be read."""


def _is_survivable(request: Request, error: BaseException) -> bool:
    """Return whether an error of another kind than the storage's costs only the save. A refusal or a lost rank does not."""
    ends_group = isinstance(error, ManagerError | ConfigError | SettingsError) or is_collective_error(error)
    return request.automatic and isinstance(error, Exception) and not ends_group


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
    ) -> None:
        self._settings = settings
        self._status = status
        self._writer = writer
        self._role = writer.role
        self._group = group
        self._barriers = barriers
        self._events = events
        self._files = files
        self.lost_last_save: OSError | None = None
        """The error that was raised because no group could write a last save."""
        self._repeatable: list[_Repeatable] = []
        """The calls of ``save`` since the last commit. They are the final ones if the script ends now."""
        self._skipped: list[_Repeatable] = []
        """Those calls that this group has skipped. It writes them after all if the script ends now."""
        self.stands_by = False
        """The last commit has elected another writer, and this group could replace it. Equal on all ranks."""
        self._pending: list[_Pending] = []
        """The saves since that commit."""
        self._calls: dict[tuple[str, int], _Call] = {}
        """The newest call for each name and step since that commit."""
        self._in_background: list[_Call] = []
        self._backlog = Backlog(settings.busy_timeout_ms / 4000)
        self._running: Request | None = None
        """The save whose block is running."""
        self.any_written = False
        """Whether this process has completed a save."""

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
        if (
            self._role.head is not None
            and self._role.holds_state
            and not (request.last or request.every_group)
        ):
            self._repeatable.append(_Repeatable(call, write, self._writer.weights.watch()))
        save = self._run(call, write)
        if save.skipped:
            self._skipped.append(_Repeatable(call, write, self._writer.weights.watch()))
        return save.written

    def run(self, request: Request, write: Callable[[RunningSave], object]) -> RunningSave:
        """Like ``saving``, for a front end that knows its last save. ``write`` may be called within the next step."""
        return self._run(self._begin(request), write)

    def step_finished(self) -> None:
        """Call on all ranks after a step's election, before its update. A new writer writes the saves that are missing."""
        role = self._role
        pending = self._pending
        self._pending = []
        # The earlier saves are not the final ones, and their callbacks may hold much memory.
        self._repeatable = [save for save in self._repeatable if save.call.head == role.head]
        self._skipped = [save for save in self._skipped if save.call.head == role.head]
        self._calls = {which: call for which, call in self._calls.items() if call.head == role.head}
        is_new_writer = self.stands_by and role.is_writer_group and not role.was_outbid
        self.stands_by = role.holds_state and not role.is_writer_group and not self._status.windowed
        if not is_new_writer:
            return
        with self._writer.busy("saving") if pending else contextlib.nullcontext():
            missing = self._group.from_leader(
                lambda: [save.call.key for save in pending if self._is_missing(save.call)]
            )
            for save in pending:
                if save.call.key in missing:
                    self._take_over(save)

    def complete(self, hold: bool) -> OSError | None:
        """Complete this group's saves. With ``hold``, wait until those since the last commit are written somewhere.

        Returns:
            The error to raise, if such a save has failed in every group and this was the last to try.
        """
        self.stands_by = False
        self._pending = []
        skipped = self._skipped
        self._skipped = []
        has_raised = not isinstance(sys.exception(), SystemExit | None)
        if skipped and has_raised and not self._group.all_ranks_are_between_steps(self._status.is_in_step):
            skipped = []
        self.await_background()
        if self._role.holds_state:
            for earlier in skipped:
                earlier.call.make_last()
                self._repeat(earlier)
        repeatable = self._repeatable
        self._repeatable = []
        if not hold or not self._role.holds_state:
            return None
        error = None
        for earlier in (earlier for earlier in repeatable if earlier.call.head == self._role.head):
            call = earlier.call
            call.make_last()
            if call.request.local and self._settings.group_rank:
                continue
            self._barriers.mark_passed(call.key)
            verdict = self._await(call)
            if verdict is BarrierAction.WRITE:
                self._repeat(earlier)
                verdict = self._await(call)
            error = error or self._error_after(call, verdict)
        return error

    def await_background(self) -> None:
        """Wait for the writes that continue in the background, for at most ``busy_timeout`` each."""
        running = self._in_background
        self._in_background = []
        for call in running:
            if not call.reported.is_set():
                with self._writer.busy("saving"):
                    if not call.reported.wait(self._settings.busy_timeout_ms / 1000):
                        self._report(call, "the write did not end within busy_timeout_ms", None)
            if call.is_among_leavers == self._role.is_leaving:
                self._mark(call, "failed" if call.failure else "written")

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

    def survives(self, error: BaseException) -> bool:
        """Return whether the running save treats this error like a failure of the storage."""
        return self._running is not None and _is_survivable(self._running, error)

    def _cause_in_group(self, call: _Call) -> str:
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

    def _run(self, call: _Call, write: Callable[[RunningSave], object]) -> RunningSave:
        request = call.request
        is_left_to_writer = self.stands_by and not (self._writer.is_writer_group or request.every_group)
        if is_left_to_writer and not request.last:
            restore_point = None
            try:
                restore_point = self._writer.restore_point(request.omits)
            except Exception as error:
                if not (isinstance(error, StateError) or _is_survivable(request, error)):
                    raise
            self._pending.append(_Pending(call, write, self._writer.weights.watch(), restore_point))
        with self._saving(call) as save:
            if save.is_writer_group:
                write(save)
        return save

    def _is_missing(self, call: _Call) -> bool:
        return self._barriers.is_missing(call.head, call.key, wait=call.request.decides_output)

    def _take_over(self, pending: _Pending) -> None:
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
            if (
                problem := problem
                if call.request.local
                else next(filter(None, self._group.exchange(problem)), "")
            ):
                raise OSError(problem)
            try:
                pending.write(save)
                if save.background is not None:  # It may still read the tensors.
                    save.background.result(self._settings.busy_timeout_ms / 1000)
                    save.background = None
            except ManagerError:
                raise
            except Exception as error:
                if is_storage_error(error):
                    raise
                raise OSError(f"it could not be taken over within a step: {cause_of(error)}") from error

    def _repeat(self, earlier: _Repeatable) -> None:
        with self._writing(earlier.call) as save:
            if earlier.weights_changed():
                raise OSError("the script has changed the weights since it asked for this save")
            earlier.write(save)

    def _begin(self, request: Request) -> _Call:
        self._files.save_requested(request.name, (self._role.head or Head()).step)
        self._in_background = [
            call for call in self._in_background if call.head == self._role.head or not call.reported.is_set()
        ]
        key = self._barriers.key_of(request.name)
        call = _Call(request, self._role.head or Head(), key, self._role.is_leaving)
        self._calls[request.name, self._step(call)] = call
        return call

    @contextlib.contextmanager
    def _saving(self, call: _Call) -> Generator[RunningSave]:
        request = call.request
        role = self._role
        writes = self._writer.is_writer_group or (request.every_group and role.holds_state)
        if not writes and role.holds_state and role.head is not None and not role.is_leaving:
            self._emit("save_due", call, writer=role.writer)
        no_step_follows = request.last or role.is_leaving
        final = no_step_follows and not request.every_group and role.holds_state and role.head is not None
        if final:
            writes = self._await(call) is BarrierAction.WRITE
        if not writes:
            yield RunningSave(False, 0, self._writer.progress)
            return
        with self._writing(call) as save:
            yield save
        if call.failure and (request.strict or (request.last and not final)):
            raise OSError(call.failure) from call.error
        if final and (error := self._error_after(call, self._await(call))) is not None:
            if request.last:
                self.lost_last_save = error
                raise error
            self._warn(call, "no group could write a checkpoint before leaving")

    @contextlib.contextmanager
    def _writing(self, call: _Call, restore_point: RestorePoint | None = None) -> Generator[RunningSave]:
        request = call.request
        save = RunningSave(
            True,
            self._settings.group_rank,
            lambda: restore_point.progress if restore_point else self._writer.progress(),
        )
        save.restore_point = restore_point
        save.committed = lambda: self._log_as_saved(call, save)
        call.failure = ""
        call.error = None
        call.logged_as_saved = False
        call.is_own = True
        self._emit("saving", call)
        self._mark(call, "reached")
        with self._writer.busy("saving"):
            if request.misuse and not request.local:
                self._group.check_all_ranks(request.misuse)
            if request.periodic and not request.last and not self._wait_for_storage(request):
                yield self._skip(call)
                return
            self._files.restore()
            outer = self._running
            self._running = request
            try:
                yield save
                if request.last and save.background is not None:
                    save.background.result(self._settings.busy_timeout_ms / 1000)
                    save.background = None
            except BaseException as error:
                if not is_storage_error(error):
                    if not _is_survivable(request, error):
                        raise
                    logger.exception("step %d: a save has raised an error", self._step(call))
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
            save.background.add_done_callback(lambda ended: self._ended(call, ended, save))

    def _wait_for_storage(self, request: Request) -> bool:
        """Return whether a periodic save goes ahead, the same on all ranks. That of a leaving group always does."""
        is_free = self._backlog.wait(request.probe if self._settings.group_rank == 0 else None)
        answers = self._group.exchange([is_free, self._status.is_leaving])
        return all(free for free, _ in answers) or any(leaving for _, leaving in answers)

    def _skip(self, call: _Call) -> RunningSave:
        logger.warning("step %d: %s", self._step(call), _SKIPPED)
        self._emit("not_saved", call, text=_SKIPPED)
        save = RunningSave(False, 0, self._writer.progress)
        save.skipped = True
        return save

    def _ended(self, call: _Call, future: Future[Any], save: RunningSave) -> None:
        """Report a background write, on its own thread."""
        call.error = OSError("the write was cancelled") if future.cancelled() else future.exception()
        self._report(call, "" if call.error is None else cause_of(call.error), save)

    def _report(self, call: _Call, cause: str, save: RunningSave | None) -> None:
        """``save`` is None if the write has been given up, but may still be running."""
        if cause or save is None:
            call.failure = f"a checkpoint could not be written ({cause})"
            text = call.failure
            if call.request.has_strict_option and not (call.request.strict or call.request.last):
                text += ". To get an OSError instead, pass strict=True to save_checkpoint"
            logger.error("step %d: %s", self._step(call), text)
            self._emit("not_saved", call, text=text)
            if not (call.is_taken_over or isinstance(call.error, SaveDeclined)):
                self._role.save_failed(call.head.step)
                if self._role.all_others_have_failed and not (call.request.last or self._role.is_leaving):
                    self._warn(call, _FAILED_EVERYWHERE)
            if save is not None and call.request.discard is not None and self._settings.group_rank == 0:
                with contextlib.suppress(OSError):
                    call.request.discard()
        else:
            self.any_written = True
            self._log_as_saved(call, save)
            if save.resumable and call.head.step:
                self._writer.disk_saved(call.head)
        call.reported.set()

    def _log_as_saved(self, call: _Call, save: RunningSave) -> None:
        if not call.logged_as_saved:
            call.logged_as_saved = True
            path = save.paths[-1] if save.paths else without_password(save.url)
            self._emit("saved", call, resumable=save.resumable, path=path)
            self._files.saved(call.request.name, save.paths, call.head.step)

    def _await(self, call: _Call) -> BarrierAction:
        """Wait for the barrier service's verdict on a last save."""

        def ask() -> BarrierAction:
            return self._barriers.await_save(call.key, lambda: self._emit("save_settled", call))

        with self._writer.busy("saving" if self._role.is_writer_group else "waiting for the writer"):
            if call.request.local:
                return ask()
            return BarrierAction(self._group.from_leader(ask))

    def _error_after(self, call: _Call, verdict: BarrierAction) -> OSError | None:
        if verdict is not BarrierAction.FAILED or not self._role.is_writer_group:
            return None
        error = OSError(
            f"the job's last save is missing: {call.failure or 'another rank could not write it'}"
        )
        error.__cause__ = call.error
        return error

    def _mark(self, call: _Call, state: str) -> None:
        if call.head == self._role.head and not call.request.every_group:
            self._barriers.mark(call.key, state)

    def _step(self, call: _Call) -> int:
        return call.head.step if call.request.step is None else call.request.step

    def _warn(self, call: _Call, text: str) -> None:
        logger.error("step %d: %s", self._step(call), text)
        self._events.warn(text)

    def _emit(self, kind: str, call: _Call, **fields: Any) -> None:
        if self._settings.group_rank == 0:
            request = call.request
            name = request.name[-_MAX_NAME:]
            self._events.emit(
                kind, step=self._step(call), last=request.last, name=name, commit=call.head.step, **fields
            )
