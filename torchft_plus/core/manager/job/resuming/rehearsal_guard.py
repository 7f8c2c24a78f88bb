"""Keeps a rehearsal from continuing an earlier run, whose checkpoints its saves would replace and prune.

The ranks decide, because the launcher could react only after a step, and perhaps after its save.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Collection

from lighthouse.common import exit_status
from lighthouse.common.event_schema import Refusal
from lighthouse.common.messages import Head
from lighthouse.core.ids import COUNTER_BITS
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.job.status import RankStatus
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process.verify_orders import FIRST_INCARNATION, REHEARSAL_VARIABLE

_REASON = (
    "the job would continue an earlier run, whose checkpoints a rehearsal would replace. Give the rehearsal a new"
    " dump_folder, or for a script a new folder for its saves, and no checkpoint to resume from"
)


class RehearsalGuard:
    """One rank's guard. Only that of rank 0 acts, and only in a rehearsal."""

    def __init__(
        self, settings: Settings, status: RankStatus, events: JobEvents, peers_hold_state: Callable[[], bool]
    ) -> None:
        self._status = status
        self._events = events
        self._peers_hold_state = peers_hold_state
        self._incarnation = "" if settings.group_rank else os.environ.get(REHEARSAL_VARIABLE, "")
        """Empty unless this guard acts."""
        self.folder_has_run: bool | None = None
        """Whether the folder of the saves had checkpoints after step 0. None if the front end does not know that folder."""
        self.named: Head | None = None
        """The checkpoint that a script has named and got. Its front end then calls ``before_save``."""
        self._earlier: Head | None = None
        """That checkpoint, if it is known not to be the rehearsal's own."""

    def before_first_step(self) -> None:
        """End the process if it would continue an earlier run. Call when the rank has loaded its state."""
        # A restarted group, or a late one, finds what the rehearsal has saved.
        if self._incarnation != FIRST_INCARNATION or self._peers_hold_state():
            return
        head = self._status.head
        if self.named is not None and self.named.step == head.step:
            self._earlier = self.named
        elif self.folder_has_run or (self.folder_has_run is None and head.step > 0):
            self._end()

    def before_save(self, head: Head, list_folder: Callable[[], Collection[Head]]) -> None:
        """End the process if it began with ``named``, and would save ``head`` beside an earlier run's checkpoints."""
        if not self._incarnation or self.named is None:
            return
        for found in list_folder():
            is_of_other_lighthouse = found.quorum_id >> COUNTER_BITS != head.quorum_id >> COUNTER_BITS
            if found.step > 0 and (found == self._earlier or is_of_other_lighthouse):
                self._end()

    def _end(self) -> None:
        self._events.emit(
            "fatal", reason=_REASON, status=exit_status.REFUSED, cause=Refusal.EARLIER_RUN.value
        )
        exit_status.end_now(_REASON, exit_status.REFUSED)
