"""Checks, while they train, that all groups see the autosave folder that the writer sees.

The writer creates a marker, and sends its name with a commit. The name is new, so no NFS client has cached its absence. But a
mounted bucket may cache listings for any time, so a marker that does not appear gives only a warning.

Each group looks for the marker for two minutes.
"""

from __future__ import annotations

import contextlib
import time
import uuid
from concurrent.futures import Future

from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.saves.backlog import start_reading
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.scripting.autosave.record import write_json
from torchft_plus.scripting.checkpoints.folder import RankFolder

AUTOSAVE_MARKER_S = 120.0
"""The wait for a file of the writer to appear in another group's view of the autosave folder."""
_NOTE = "autosave marker"
_PREFIX = "marker-"
_LOOKS = 24


class Sharing:
    """The part of a group's rank 0. The calls within a step touch no file."""

    def __init__(self, job: JobServices, folder: RankFolder) -> None:
        self._job = job
        self._folder = folder
        self._name = _PREFIX + uuid.uuid4().hex
        self._writing: Future[None] | None = None
        self._sent_in = 0
        """The last quorum whose members have received a marker's name."""
        self._looking: Future[None] | None = None
        self._is_over = False

    def offer(self) -> None:
        """Call before the notes of a step are sent."""
        role = self._job.writer.role
        if not role.is_writer_group or len(role.members) < 2 or role.head is None:
            return
        if self._writing is None:
            self._writing = start_reading(lambda: write_json(self._folder, self._name, {}))
        if self._writing.done() and not self._writing.exception() and role.head.quorum_id != self._sent_in:
            self._job.step.notes.offer(_NOTE, [self._job.settings.replica_id, self._name])

    def step_committed(self, head: Head) -> None:
        """Start to look for the first marker that another group names."""
        if (offer := self._job.step.notes.chosen(_NOTE)) is None:
            return
        self._sent_in = head.quorum_id
        writer, name = offer
        if name != self._name and self._looking is None:
            self._looking = start_reading(lambda: self._look_for(name, writer))

    def stop(self) -> None:
        """Call when training has ended, since the folder may then be removed."""
        self._is_over = True

    def _look_for(self, name: str, writer: str) -> None:
        folder = self._folder
        is_absent = False
        for _ in range(_LOOKS):
            is_absent = False
            with contextlib.suppress(OSError):  # An outage proves nothing.
                if folder.storage.is_file(f"{folder.root}/{name}"):
                    return
                is_absent = True
            time.sleep(AUTOSAVE_MARKER_S / _LOOKS)
            if self._is_over:
                return
        if is_absent:
            self._job.events.warn(
                f"{self._job.settings.replica_id} does not see what {writer} writes to the autosave folder"
                f" {folder.name}, so the job may resume from an older step or from none: name a folder that all"
                " hosts share"
            )
