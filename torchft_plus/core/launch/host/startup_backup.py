"""An agent's part in the checkpoint backup: it links the checkpoints before a start, and ends that if the start fails."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from lighthouse.common.events import EventLog
from lighthouse.common.io_queue import IoQueue
from torchft_plus.core.launch.background_io import submit_io
from torchft_plus.core.process import deadlines
from torchft_plus.core.process.checkpoint_backup import FOLDER, CheckpointBackup


@dataclass(frozen=True, slots=True)
class _Task:
    future: Future[None]
    due_s: float

    @property
    def is_over(self) -> bool:
        """Whether it has ended, or continues without being waited for."""
        return self.future.done() or time.monotonic() > self.due_s


class StartupBackup:
    """Touches files only on its own thread, in the order of the calls."""

    def __init__(self, backup: CheckpointBackup, events: EventLog) -> None:
        self._backup = backup
        self._events = events
        self._io_queue = IoQueue("shelter")
        self._openings: dict[str, _Task] = {}
        self._last: _Task | None = None
        self._is_closed = False
        self._offer: tuple[Path, _Task] | None = None
        """The launcher's run folder, and the check whether this host can use it."""
        self._is_settled = False

    @property
    def folder(self) -> Path:
        """The checkpoint backup's folder, which is final once ``settle`` has returned True."""
        return self._backup.folder

    @property
    def is_idle(self) -> bool:
        """Whether the agent may exit."""
        return self._last is None or self._last.is_over

    def share(self, run_folder: Path) -> None:
        """Prefer the launcher's run folder, if this host sees it. Links that only a pod knows of would outlive the pod."""

        def check() -> None:
            if not os.access(run_folder, os.W_OK):
                raise PermissionError(run_folder)

        if self._offer is None:
            self._offer = run_folder, self._submit(check)

    def settle(self) -> bool:
        """Choose the folder, unless its check is still awaited. Return whether it is chosen."""
        if self._offer is not None and not self._is_settled:
            run_folder, check = self._offer
            if not check.is_over:
                return False
            if check.future.done() and check.future.exception() is None:
                self._backup = CheckpointBackup(run_folder / FOLDER)
        self._is_settled = True
        return True

    def prepare(self, incarnation: str) -> bool:
        """Begin to link, unless that has begun. Return whether the incarnation may start."""
        if incarnation not in self._openings:
            self._openings[incarnation] = self._submit(partial(self._backup.open, incarnation))
        return self._openings[incarnation].is_over

    def release(self, incarnation: str) -> None:
        """Call when the incarnation's processes are gone."""
        if self._openings.pop(incarnation, None) is not None:
            self._submit(partial(self._close, incarnation))

    def release_all(self) -> None:
        """Call when all processes are gone."""
        for incarnation in list(self._openings):
            self.release(incarnation)
        if not self._is_closed:
            self._is_closed = True
            self._submit(self._backup.remove_if_empty)

    def _submit(self, work: Callable[[], None]) -> _Task:
        def run() -> None:
            # If the folder hangs, this call does, and it takes no lock in the kernel. Looking up a new name or creating
            # one would, and a rank that waits for such a lock cannot be killed.
            with contextlib.suppress(OSError):
                os.scandir(self.folder.parent).close()
            work()

        self._last = _Task(submit_io(self._io_queue, run), time.monotonic() + deadlines.CHECKPOINT_BACKUP_S)
        return self._last

    def _close(self, incarnation: str) -> None:
        for fields in self._backup.close(incarnation).warnings():
            self._events.emit("warning", **fields)
