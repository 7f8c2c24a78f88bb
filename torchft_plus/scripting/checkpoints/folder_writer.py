"""Writes the registered state into a folder of checkpoints, in the foreground or from a copy in the background.

The copy stays on the GPU if there is room. Without memory for a copy, training waits for the write.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass

from torchft_plus.core.device.threads import become_helper
from torchft_plus.core.manager.job.saves.calls import RunningSave
from torchft_plus.core.manager.job.saves.storage import LocalStorage
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.training.outcome import ManagerError
from torchft_plus.core.process.memory import available_bytes
from torchft_plus.core.state.errors import ModifiedInStepError
from torchft_plus.core.state.model.snapshot import Snapshot
from torchft_plus.scripting.checkpoints import folder_save
from torchft_plus.scripting.checkpoints.contents import Selection, copied_contents, live_contents
from torchft_plus.scripting.checkpoints.files import Contents
from torchft_plus.scripting.checkpoints.folder import RankFolder
from torchft_plus.scripting.checkpoints.folder_save import Exchange

logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Target:
    """Where one save goes."""

    folder: RankFolder
    keep: int | None
    """How many checkpoints remain in the folder, or None for all."""
    prepare: Callable[[], object] | None = None
    """Runs on each rank before its file is written, on the thread that writes. It may raise ``OSError``."""
    confirm: Callable[[], object] | None = None
    """Like ``prepare``, but runs before older checkpoints are removed."""
    records: tuple[str, ...] = ()
    """The names of further files in the folder without which the save is of no use."""
    is_shared: bool = False
    """See ``folder_save.save``."""
    may_prune: Callable[[], bool] | None = None
    """Like ``confirm``. Nothing is removed unless it returns True on all ranks."""


class FolderWriter:
    """The writes of one rank. All ranks of a group make the same calls, on the training thread.

    Args:
        job: the Manager's.
        name: tells the writers of one Manager apart.
    """

    def __init__(self, job: JobServices, name: str) -> None:
        self._job = job
        self._name = name
        self.spared: set[str] = set()
        """This rank's files that are never removed."""
        self.damaged: set[str] = set()
        """This rank's files that do not count among those to keep."""
        self._uploads = 0
        self._upload: Future[None] | None = None
        """The last write in the background. Invariant: all earlier ones have ended."""

    @property
    def is_idle(self) -> bool:
        """Whether no write continues in the background."""
        return self._upload is None or self._upload.done()

    def when_idle(self, action: Callable[[], object]) -> None:
        """Run ``action`` now, or on the thread of the write in the background when that ends."""
        if self._upload is None:
            action()
        else:
            self._upload.add_done_callback(lambda _: action())

    def snapshot(self, within_step: bool) -> Snapshot:
        """Return the state of the last commit. Raise OSError on all ranks if an unfinished step has destroyed it."""
        state, found = self._job.state, list[Snapshot]()
        if not within_step:
            return state.snapshot()

        def look_back() -> None:
            try:
                found.append(state.snapshot_of_boundary(for_save=True))
            except ModifiedInStepError as error:
                raise OSError(str(error)) from error

        folder_save.on_all_ranks(self._job.group.exchange, look_back)
        return found[0]

    def write(self, save: RunningSave, target: Target, selection: Selection, background: bool) -> None:
        """Write a checkpoint. Call ``await_upload`` first. Raises OSError on all ranks."""
        state = self._job.state
        head = self._job.status.head if save.restore_point is None else save.restore_point.head
        if isinstance((folder := target.folder).storage, LocalStorage):
            records = [f"{folder.root}/{name}" for name in target.records]
            save.paths = [*records, os.path.dirname(folder.path(head))]
        else:
            save.url = folder.storage.describe(os.path.dirname(folder.path(head)))
        if not background:
            self._store(target, save, live_contents(state, head, selection), self._job.group.exchange)
            return
        try:
            _require_memory(selection)
            contents = copied_contents(state, head, selection)
            is_copy = True
        except (MemoryError, RuntimeError) as error:  # torch's allocator raises RuntimeError.
            logger.warning("training waits for this save, because the state cannot be copied: %s", error)
            contents = live_contents(state, head, selection)
            is_copy = False
        save.background = self._upload = self._start_upload(target, save, contents, is_copy)

    def await_upload(self) -> None:
        """Wait for the last write in the background, so that there is at most one copy of the state."""
        if self._upload is not None:
            self._job.saves.checkpoints.await_background()
            # A save that has failed on another rank may still run on this one.
            with contextlib.suppress(TimeoutError):
                self._upload.exception(self._job.group.timeout_s)
            if not all(self._job.group.exchange(self._upload.done())):
                raise OSError("an earlier save in the background has not ended within busy_timeout_ms")
            self._upload = None

    def _store(self, target: Target, save: RunningSave, contents: Contents, exchange: Exchange) -> None:
        if target.prepare is not None:
            folder_save.on_all_ranks(exchange, target.prepare)
        folder_save.save(target.folder, contents, exchange, target.is_shared)
        if target.confirm is not None:
            folder_save.on_all_ranks(exchange, target.confirm)
        if target.keep is not None:
            save.committed()
            if target.may_prune is not None and not all(folder_save.on_all_ranks(exchange, target.may_prune)):
                return
            head = contents.manifest.head
            folder_save.prune(target.folder, head, exchange, target.keep, self.spared, self.damaged)

    def _start_upload(
        self, target: Target, save: RunningSave, contents: Contents, is_copy: bool
    ) -> Future[None]:
        """Write a copy on a new thread, and live tensors on this one. The ranks may differ in which they have."""
        self._uploads += 1
        exchange, future = self._job.group.separate_exchange(f"{self._name} {self._uploads}"), Future[None]()
        held = [contents]  # The thread takes it out, so that the copy is freed before the future ends.

        def run() -> None:
            failure = None
            try:
                if is_copy:
                    become_helper("state")
                self._store(target, save, held.pop(), exchange)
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


def _require_memory(selection: Selection) -> None:
    """Raise MemoryError unless each rank of this host has room for a copy like this rank's."""
    needed = selection.size_bytes * int(os.environ.get("LOCAL_WORLD_SIZE", "1"))
    if needed > (available := available_bytes()):
        raise MemoryError(
            f"that needs {needed / 1e9:.1f} GB of host memory, and {available / 1e9:.1f} GB are left"
        )


def _without_frames(error: BaseException) -> BaseException:
    """Return ``error`` without the tracebacks of its chain, whose frames would keep the copy of the state."""
    link: BaseException | None = error
    while link is not None and link.__traceback__ is not None:
        link.__traceback__ = None
        link = link.__cause__ or link.__context__
    return error
