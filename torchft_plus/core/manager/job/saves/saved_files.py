"""Defends the job's checkpoints against the start-up code of a restarted script.

Under a launcher, ``core/process/checkpoint_backup.py`` puts removed files back. In any run, the writer checks the newest
checkpoint when the quorum changes. If one is lost, the groups agree on a step after which they save again.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass
from functools import partial

from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.job.notes import Notes
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.manager.job.saves.writer import Writer
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process import deadlines
from torchft_plus.core.process.checkpoint_backup import CheckpointBackup, RemovedCheckpoints, backup_of_run
from torchft_plus.core.process.verify_orders import AUTOSAVE

logger = logging.getLogger(__name__)

_NOTE = "saved files"
_LOST = (0, "")


@dataclass(slots=True)
class _Watched:
    """The newest checkpoint that this group knows of. It has requested no save since, so it has not pruned it."""

    path: str
    step: int
    was_seen: Future[bool]
    """False if the script has moved it, or this group has another disk."""
    quorum_id: int
    """That of the last check."""
    exists: Future[bool] | None = None
    """The check that is under way, until a later step has read its result."""


class SavedFiles:
    """The part of one rank. Only rank 0 touches files, on threads that it waits for only briefly."""

    def __init__(self, settings: Settings, writer: Writer, events: JobEvents, notes: Notes) -> None:
        self._settings = settings
        self._writer = writer
        self._events = events
        self._notes = notes
        self._is_leader = settings.group_rank == 0
        self._backup = backup_of_run() if self._is_leader else None
        self._overdue: Future[None] | None = None
        """A call of the checkpoint backup that did not end in time. No other is made until it has."""
        self._news: tuple[int, str] | None = None
        """The step and path of a checkpoint that this group has written, or ``_LOST``, until the next step offers it."""
        self._watched: _Watched | None = None
        self._requested_step = 0
        """The step of the last request other than an autosave. An older checkpoint is not watched: it may be pruned."""
        self._step = 0
        """The last commit when the previous step began."""
        self.must_save_again = False
        """True on all ranks if a checkpoint was lost, so a new one is due before the next step. The saving code resets it."""

    def restore(self) -> None:
        """Put back what a starting script has removed. Call before checkpoints are read or written."""
        self._ask(CheckpointBackup.restore)

    def start_is_over(self) -> None:
        """Close this incarnation's part in the backup, without waiting. Call when it has begun its first step."""
        if (backup := self._backup) is not None:
            start_reading(lambda: self._report(backup.close(self._settings.incarnation)))

    def save_requested(self, name: str, step: int) -> None:
        """Stop watching the newest checkpoint, which this save may prune. Call in every group."""
        if name != AUTOSAVE:
            self._requested_step = step
            self._watched = None

    def saved(self, name: str, paths: Sequence[str], step: int) -> None:
        """Protect the ``RunningSave.paths`` of a complete save. Call before older ones are removed, on any thread."""
        self.keep(paths, step)
        if paths and self._is_leader and name != AUTOSAVE:
            self._news = step, paths[-1]

    def ask_for_save(self) -> None:
        """Have all groups save after the step that follows the next one. Call on rank 0."""
        self._news = _LOST

    def keep(self, paths: Sequence[str], step: int) -> None:
        """Add absolute paths to the checkpoint backup."""

        def note(backup: CheckpointBackup) -> None:
            for path in paths:
                backup.note(path, step)

        if paths:
            self._ask(note)

    def pruned(self, path: str) -> None:
        """Drop a checkpoint from the backup. Call if the framework would not remove it a second time."""
        self._ask(lambda backup: backup.forget(os.path.abspath(path)))

    def step_began(self, head: Head) -> None:
        """Take the news that the last step has carried, check the watched checkpoint, and offer news. Call on all ranks."""
        if head.step != self._step + 1:  # This group may have missed a save.
            self._watched = None
        self._step = head.step
        self.must_save_again = False
        for step, path in self._notes.offered(_NOTE):
            if not path:  # It is ``_LOST``.
                self.must_save_again = True
            elif self._is_leader and step >= self._requested_step:
                self._watched = _Watched(path, step, start_reading(partial(_exists, path)), head.quorum_id)
        watched = self._watched
        if watched is not None and (watched.exists is not None or watched.quorum_id != head.quorum_id):
            self._check(watched, head.quorum_id)
        if self._news is not None:
            self._notes.offer(_NOTE, self._news)
            self._news = None

    def _check(self, watched: _Watched, quorum_id: int) -> None:
        """Start a check in the writer, or read the result of one that has ended. The step waits for neither."""

        def exists() -> bool:
            if not _exists(watched.path):
                self.restore()
            return _exists(watched.path) or self._is_superseded(watched)

        if watched.exists is None:
            watched.quorum_id = quorum_id
            if self._writer.is_writer_group:
                watched.exists = start_reading(exists)
        elif watched.exists.done() and watched.was_seen.done():
            if watched.was_seen.result() and not watched.exists.result():
                self._report(RemovedCheckpoints(lost={watched.path}))
            watched.exists = None

    def _is_superseded(self, watched: _Watched) -> bool:
        """Return whether a later save may have pruned the checkpoint. A group that saves as it leaves tells no other."""
        try:
            return self._backup is not None and self._backup.has_successor(watched.path, watched.step)
        except OSError:
            return True  # A failure of the storage is no proof of a loss.

    def _ask(self, call: Callable[[CheckpointBackup], RemovedCheckpoints | None]) -> None:
        """Run ``call`` on a thread, and wait briefly. It is dropped while an earlier call is overdue."""
        backup = self._backup
        if backup is None or (self._overdue is not None and not self._overdue.done()):
            return

        def run() -> None:
            try:
                self._report(call(backup) or RemovedCheckpoints())
            except OSError as error:
                logger.warning("the checkpoints are not protected from a restarted script: %s", error)

        with contextlib.suppress(RuntimeError):  # No thread can start while Python exits.
            running = start_reading(run)
            if not ends_within(running, deadlines.CHECKPOINT_BACKUP_S):
                self._overdue = running

    def _report(self, damage: RemovedCheckpoints) -> None:
        for fields in damage.warnings():
            logger.warning("%s", fields["text"])
            self._events.emit("warning", **fields)
        if damage.lost:
            self._watched = None
            self._news = _LOST


def restore_without_manager() -> list[str]:
    """Like ``SavedFiles.restore``, on rank 0 of a front end that loads before it has a Manager. Return warnings.

    They do not include a loss, which a process with an event log reports.
    """
    if (backup := backup_of_run()) is None:
        return []

    def restore() -> RemovedCheckpoints:
        damage = backup.restore()
        backup.report_later(damage)
        return RemovedCheckpoints(restored=damage.restored)

    restoring = start_reading(restore)
    if not ends_within(restoring, deadlines.CHECKPOINT_BACKUP_S) or restoring.exception():
        return []
    return [fields["text"] for fields in restoring.result().warnings()]


def _exists(path: str) -> bool:
    """Return False only if ``path`` is certainly gone. A failure of the storage is no proof of that."""
    try:
        os.lstat(path)
    except OSError as error:
        return not isinstance(error, FileNotFoundError)
    return True
