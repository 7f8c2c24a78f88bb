"""The launcher's part in the checkpoint backup: it removes the links of starts whose agent can no longer do that."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection
from concurrent.futures import Future, wait
from functools import partial
from pathlib import Path

from lighthouse.common.events import EventLog
from lighthouse.common.io_queue import IoQueue
from torchft_plus.core.launch.background_io import submit_io
from torchft_plus.core.process import deadlines
from torchft_plus.core.process.checkpoint_backup import FOLDER, CheckpointBackup

_LAST_SWEEP_S = 60.0
"""The wait for the removal of lost hosts' links to checkpoints, at the end."""
_EVERY_S = 2.0


class BackupSweeper:
    """Compares the checkpoint backup with the running incarnations, which covers lost hosts and earlier launchers alike.

    It touches files only on its own thread.

    Args:
        run_folder: The run folder.
        may_run: Returns whether the incarnation with this id still needs its links.
        log: The launcher's event log.
    """

    def __init__(self, run_folder: Path, may_run: Callable[[str], bool], log: EventLog) -> None:
        self._backup = CheckpointBackup(run_folder.absolute() / FOLDER)
        self._may_run = may_run
        self._log = log
        self._io_queue = IoQueue("shelter sweeper")
        self._listing: Future[set[str]] | None = None
        self._due_s = 0.0
        self._ended: set[str] = set()
        """The ended incarnations of the last listing. Their own agents have until the next one."""
        self._failed: set[str] = set()
        """Those whose links could not be removed. It belongs to the thread."""

    def tick(self, now_s: float) -> None:
        """Begin the next sweep if it is due. Never blocks."""
        if now_s < self._due_s or (self._listing is not None and not self._listing.done()):
            return
        self._due_s = now_s + _EVERY_S
        listed = () if self._listing is None else self._listing.result()
        ended = {name for name in listed if not self._may_run(name)}
        self._listing = submit_io(self._io_queue, partial(self._sweep, ended & self._ended))
        self._ended = ended

    def finish(self) -> None:
        """Remove all links. Call when the run's processes have ended."""

        def sweep_all() -> None:
            self._sweep(self._list())
            self._backup.remove_if_empty()

        listing = submit_io(self._io_queue, self._list)
        sweeping = submit_io(self._io_queue, sweep_all)
        # Storage that hangs gets the long limit only if it is known to hold links.
        if wait([listing], deadlines.CHECKPOINT_BACKUP_S).done or self._ended:
            wait([sweeping], _LAST_SWEEP_S)

    def _sweep(self, incarnations: Collection[str]) -> set[str]:
        """Remove the links of these incarnations, and return those that still have some."""
        for name in incarnations:
            try:
                for fields in self._backup.sweep(name).warnings():
                    self._log.emit("warning", **fields)
            except OSError as error:
                if name not in self._failed and name in self._list():
                    self._failed.add(name)
                    text = (
                        f"the links in {self._backup.folder} may keep pruned checkpoints on the disk: {error}"
                    )
                    self._log.emit("warning", text=text)
        return self._list()

    def _list(self) -> set[str]:
        with contextlib.suppress(OSError):
            return self._backup.incarnations()
        return set()
