"""Removes the autosaves of a job that has succeeded without a launcher, so that the next job starts from step 0.

No process knows the status of such a job. So each rank of the last quorum leaves a marker when it exits with status 0, and
the one that finds all markers removes the folder. If any rank's status is in doubt, the autosaves stay.
"""

from __future__ import annotations

import atexit
import logging
import threading
from concurrent.futures import Future
from dataclasses import dataclass

from lighthouse.common.formats import FormatError
from lighthouse.common.messages import Head
from lighthouse.core.ids import COUNTER_BITS
from torchft_plus.core.manager.end import exit_report, process_end
from torchft_plus.core.manager.job.saves.backlog import start_reading
from torchft_plus.core.process.autosave_layout import OWNER, RECORD
from torchft_plus.scripting.autosave.last_run import read_epoch
from torchft_plus.scripting.autosave.record import write_json
from torchft_plus.scripting.checkpoints.folder import RankFolder

logger = logging.getLogger(__name__)


@dataclass(frozen=True)
class Removal:
    """The part of one rank."""

    folder: RankFolder
    earlier: RankFolder | None
    """The user's own folder, if the job began with autosaves there."""
    head: Head
    """The job's last commit."""
    rank: int
    """Among the ``ranks`` of all groups in the last quorum."""
    ranks: int
    timeout_s: float

    def run_at_exit(self) -> None:
        """Call when training has finished."""
        _pending[self.folder.root] = self
        process_end.end_with_process(self)

    def end(self, reason: str | None) -> None:
        """See ``process_end.Ending``."""
        if reason is not None or not exit_report.has_succeeded():
            return
        # An exit handler cannot start a thread.
        _started[self] = start_reading(self._remove_last)

    def _remove_last(self) -> None:
        _handlers_have_run.wait()  # Until then, the script's threads and handlers may still be writing its output.
        self.mark_and_remove()

    def mark_and_remove(self) -> None:
        """Record this rank's success, and remove the folder if it is the last. Raises OSError or FormatError."""
        folder = self.folder
        if read_epoch(folder) not in (None, self.head.quorum_id >> COUNTER_BITS):
            return
        markers = [f"marker-{self.head.step}-{self.head.quorum_id}-{rank}" for rank in range(self.ranks)]
        write_json(folder, markers[self.rank], {})
        if not set(markers) <= set(folder.storage.names(folder.root)):
            return
        saves = folder.listing()
        if any(head.quorum_id > self.head.quorum_id for head in saves):
            return  # A later run has saved here.
        if self.earlier is not None:
            # Without its record, no later launch resumes from those states.
            folder.storage.remove(
                self.earlier.root, [RECORD, OWNER], by=f"{folder.root}/{markers[self.rank]}"
            )
        for head, names in saves.items():
            folder.storage.remove(folder.path(head).rpartition("/")[0], names)
        folder.storage.remove(folder.root, folder.storage.names(folder.root))


_pending: dict[str, Removal] = {}
"""By folder. ``process_end`` holds only weak references, and the Manager may not live until the exit."""
_started: dict[Removal, Future[None]] = {}
_handlers_have_run = threading.Event()


def _finish() -> None:
    _handlers_have_run.set()
    for removal, running in _started.items():
        try:
            running.result(removal.timeout_s)
        except (OSError, FormatError) as error:
            logger.warning("the autosaves in %s could not be removed: %r", removal.folder.name, error)


atexit.register(_finish)  # The handlers that the script registers from now on run before this one.
