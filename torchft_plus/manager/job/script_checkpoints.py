"""``Manager.save_checkpoint`` and ``Manager.load_checkpoint``: all registered state in a folder, under the job's policy."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import Any

from lighthouse.common.deadlines import storage as deadlines
from lighthouse.common.messages import Head
from torchft_plus.device.threads import become_helper
from torchft_plus.manager.job import folder_save
from torchft_plus.manager.job.backlog import ends_within, start_reading
from torchft_plus.manager.job.checkpoints import RunningSave
from torchft_plus.manager.job.contents import copied_contents, live_contents
from torchft_plus.manager.job.exchange import GroupExchange
from torchft_plus.manager.job.files import Contents
from torchft_plus.manager.job.folder import RankFolder
from torchft_plus.manager.job.folder_load import Search
from torchft_plus.manager.job.folder_save import Exchange
from torchft_plus.manager.job.observers import StepObserver
from torchft_plus.manager.job.services import JobServices
from torchft_plus.manager.job.storage_errors import is_failure
from torchft_plus.manager.runtime import Runtime
from torchft_plus.manager.training.outcome import ManagerError, StepOutcome

logger = logging.getLogger(__name__)

_MISUSE = "Call save_checkpoint on every rank, not only where is_writer() is True"


@dataclass(frozen=True, slots=True)
class Windows:
    """DiLoCo's part in a checkpoint, which holds the state of its last sync."""

    as_of_last_sync: Callable[[], AbstractContextManager[object]]
    """Within it, the registered state is that with which the running window began."""
    resume: Callable[[], object]
    """Continues from the registered state, which was just loaded."""


@dataclass(slots=True)
class _Order:
    """One call of ``save_checkpoint``."""

    folder: RankFolder
    keep: int | None
    every_group: bool
    strict: bool
    background: bool
    failure: OSError | None = None
    """The error of a write in the foreground. Its ``errno`` is the same on all ranks."""


class ScriptCheckpoints(StepObserver):
    """The checkpoints of one rank. All ranks of a group make the same calls, on the training thread.

    Args:
        job, runtime: the Manager's.
        last_outcome: returns the outcome of the last step that this process has finished.
    """

    def __init__(
        self, job: JobServices, runtime: Runtime, last_outcome: Callable[[], StepOutcome | None]
    ) -> None:
        self._job, self._runtime, self._last_outcome = job, runtime, last_outcome
        self.windows: Windows | None = None
        self._postponed: list[_Order] = []
        self._without_step: dict[str, _Order] = {}
        """By folder, the orders of a resumed group before its first commit. They are due only if none follows."""
        self._resumed: tuple[Head, str] | None = None
        """The head that was loaded, and this rank's file of it."""
        self._spared: set[str] = set()
        """The file of a named checkpoint, which a restart of all groups loads again."""
        self._damaged: set[str] = set()
        self._is_first = True
        """This process has neither found a checkpoint nor been asked for one."""
        self._asked_at: dict[str, int] = {}
        """The step of the last order for each series of folders, whose names differ only in numbers."""
        self._closed = False
        self._uploads = 0
        self._upload: Future[None] | None = None
        """The last write in the background. Invariant: all earlier ones have ended."""

    # --- saving ---

    def request(
        self,
        folder: str | os.PathLike[str],
        keep: int | None,
        every_group: bool,
        strict: bool,
        background: bool,
    ) -> None:
        """Note a call of ``save_checkpoint``. ``between_steps`` carries it out."""
        if keep is not None and (isinstance(keep, float | str) or keep < 1):
            raise ValueError(f"keep is {keep!r}: it must be at least 1, or None to keep all checkpoints")
        if strict and background:
            raise ValueError(
                "strict=True needs background=False, because a write in the background fails after the call has returned"
            )
        if self._closed:  # Nothing waits for the write any more, and no other group can take it over.
            strict, background = True, False
        order = _Order(
            RankFolder(folder, self._job.settings.group_rank), keep, every_group, strict, background
        )
        last = self._last_outcome()
        if last is None:
            self._without_step[order.folder.root] = order
        elif not (last.refused or last.catching_up):
            self._postponed.append(order)

    def between_steps(self) -> None:
        """Run the requested saves. Call when the state has received the whole update of the last step."""
        while self._postponed:
            self._save(self._postponed.pop(0), last=False)

    def before_shutdown(self) -> None:
        """A run that has resumed from its last step commits nothing, but may still lack its copy in another folder."""
        orders, self._without_step = self._without_step.values(), {}
        if self._resumed is None or self._last_outcome() is not None or sys.exception() is not None:
            return
        (head, path), core = self._resumed, self._runtime.loop.core
        if core.head == head and not (core.catching_up or core.ended):
            for order in orders:
                if order.folder.path(head) != path:
                    self._save(order, last=True)

    def close(self, wait: bool) -> None:
        self._closed = True

    def _save(self, order: _Order, last: bool) -> None:
        is_first, self._is_first = self._is_first, False
        series = re.sub(r"\d+", "", order.folder.name)
        step = self._runtime.loop.core.head.step
        is_periodic = self._asked_at.get(series, step) < step
        self._asked_at[series] = step
        self._job.save(
            order.folder.name,
            lambda save: self._write(order, save),
            last=last,
            every_group=order.every_group,
            strict=order.strict,
            periodic=order.background and is_periodic,
            misuse=_MISUSE,
        )
        order.background = False  # It is repeated only when the script ends, where no thread may start.
        if is_first and order.failure is not None and folder_save.may_be_wrong_place(order.failure):
            order.failure.add_note(
                f"The job's first checkpoint could not be written to {order.folder.name}: check that folder."
                " Later failures are reported, and training continues."
            )
            raise order.failure

    def _write(self, order: _Order, save: RunningSave) -> None:
        order.failure = None
        self._await_upload()
        state, head = self._runtime.state, self._runtime.loop.core.head
        if save.moment is not None:
            contents = live_contents(state, save.moment.head, save.moment.snapshot)
            self._store(order, save, contents, self._job.exchange)
            return
        with contextlib.nullcontext() if self.windows is None else self.windows.as_of_last_sync():
            if not order.background:
                try:
                    self._store(order, save, live_contents(state, head), self._job.exchange)
                except OSError as error:
                    order.failure = error
                    raise
                return
            try:
                contents, is_copy = copied_contents(state, head), True
            except (MemoryError, RuntimeError) as error:  # torch's allocator raises RuntimeError.
                logger.warning("training waits for this save, because the state cannot be copied: %s", error)
                contents, is_copy = live_contents(state, head), False
            save.background = self._upload = self._start_upload(order, save, contents, is_copy)

    def _await_upload(self) -> None:
        """Wait for the last write in the background, so that there is at most one copy of the state."""
        if self._upload is not None:
            self._job.checkpoints.await_background()
            # A save that has failed on another rank may still run on this one.
            with contextlib.suppress(TimeoutError):
                self._upload.exception(self._runtime.timeouts.current.timeout_ms / 1000)
            if not all(self._job.exchange(self._upload.done())):
                raise OSError("an earlier save in the background has not ended within busy_timeout_ms")
            self._upload = None

    def _store(self, order: _Order, save: RunningSave, contents: Contents, exchange: Exchange) -> None:
        folder_save.save(order.folder, contents, exchange)
        if order.keep is not None:
            save.committed()
            head = contents.manifest.head
            folder_save.prune(order.folder, head, exchange, order.keep, self._spared, self._damaged)

    def _start_upload(
        self, order: _Order, save: RunningSave, contents: Contents, is_copy: bool
    ) -> Future[None]:
        """Write a copy on a new thread, and live tensors on this one. The ranks may differ in which they have."""
        self._uploads += 1
        exchange, future = GroupExchange(self._runtime, f"save {self._uploads}"), Future[None]()
        held = [contents]  # The thread takes it out, so that the copy is freed before the future ends.

        def run() -> None:
            failure = None
            try:
                if is_copy:
                    become_helper("state")
                self._store(order, save, held.pop(), exchange)
            except Exception as error:  # noqa: BLE001 - the future reports it
                failure = _without_frames(error)
            # Rank 0 may serve the store, so it must not exit before the others have read the results.
            with contextlib.suppress(ManagerError, RuntimeError):
                exchange(None)
            if failure is None:
                future.set_result(None)
            else:
                future.set_exception(failure)

        if is_copy:
            threading.Thread(target=run, name="checkpoint-writer", daemon=True).start()
        else:
            run()
        return future

    # --- loading ---

    def leave_to_peers(self, folder: str | os.PathLike[str]) -> bool:
        """If ``folder`` does not answer and other groups hold the state, prepare to fetch that, and return True.

        A checkpoint is read if possible. The script may derive from it what peers do not send, such as a frozen copy of
        the model, and a loader takes its layout from it.
        """
        job = self._job
        place = RankFolder(folder, job.settings.group_rank)

        def is_silent() -> bool:
            if place.looks_named() or not job.peers_hold_state():
                return False
            return not ends_within(start_reading(place.listing), deadlines.LISTING.s)

        problem = f"{place.name} does not answer, so load_checkpoint() has loaded nothing"
        if not (job.from_leader(is_silent) and job.rely_on_peers(problem)):
            return False
        self._is_first = False
        return True

    def load(self, folder: str | os.PathLike[str], register: Callable[[], object]) -> Head | None:
        """Load a checkpoint, and return its head. ``register`` completes the registered state before that."""
        job, state = self._job, self._runtime.state
        place = RankFolder(folder, job.settings.group_rank)
        if job.is_writer_group:
            job.attend()  # The board can then tell a pause from a death, even before the first save.
        search = Search(job, state, place, register)
        try:
            found = search.run()
        except BaseException as error:
            if isinstance(error, ManagerError) or not (is_failure(error) and job.rely_on_peers(str(error))):
                raise
            self._is_first = False
            return None
        self._report_unfinished(search.unfinished, 0 if found is None else found.plan.manifest.head.step)
        if found is None:
            return None
        found.apply(state)
        if self.windows is not None:
            self.windows.resume()
        self._resumed, self._is_first = (found.plan.manifest.head, found.path), False
        self._damaged.update(search.damaged)
        if search.is_named:
            self._spared.add(found.path)
        logger.info("resuming from step %d of the checkpoint %s", self._resumed[0].step, found.name)
        return self._resumed[0]

    def _report_unfinished(self, name: str, step: int) -> None:
        """Warn of a start from ``step`` beside a newer, incomplete checkpoint, unless a running group is just writing it."""
        own = self._job.settings
        if name and own.group_rank == 0 and not self._job.peers_hold_state():
            text = f"{own.replica_id} starts from step {step}, because the checkpoint {name} is incomplete"
            logger.warning("%s", text)
            self._job.warn(text)


def _without_frames(error: BaseException) -> BaseException:
    """Return ``error`` without the tracebacks of its chain, whose frames would keep the copy of the state."""
    link: BaseException | None = error
    while link is not None and link.__traceback__ is not None:
        link.__traceback__, link = None, link.__cause__ or link.__context__
    return error


def checkpoints_of(manager: Any) -> ScriptCheckpoints:
    """Return the checkpoints of a ``torchft_plus.Manager``."""
    return manager._checkpoints
