"""Keeps a rehearsal from continuing an earlier run, whose checkpoints its saves would replace and prune.

The rank decides before it joins a quorum. The launcher could react only after a step, and perhaps after its save.
"""

from __future__ import annotations

import os

from lighthouse.common import exit_status
from lighthouse.common.event_schema import Refusal
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.process.verify_orders import REHEARSAL_VARIABLE


class RehearsalGuard:
    """One rank's guard. It acts only in a group's first incarnation, since later ones load the rehearsal's own saves."""

    def __init__(self, job: JobServices) -> None:
        self._job = job
        self.folder_has_run: bool | None = None
        """Whether the folder of the saves had checkpoints after step 0. None if the front end does not know that folder."""

    def before_first_step(self) -> None:
        """End the process if it would continue an earlier run. Call when the rank has loaded its state."""
        job = self._job
        if not os.environ.get(REHEARSAL_VARIABLE) or job.settings.group_rank:
            return
        may_harm = job.status.head.step > 0 if self.folder_has_run is None else self.folder_has_run
        # A late group finds what the others have saved.
        if not may_harm or job.peers_hold_state():
            return
        reason = (
            "the job would continue an earlier run, whose checkpoints a rehearsal would replace. Give the rehearsal a"
            " new dump_folder, or for a script a new folder for its saves, and no checkpoint to resume from"
        )
        job.emit("fatal", reason=reason, status=exit_status.REFUSED, cause=Refusal.EARLIER_RUN.value)
        exit_status.end_now(reason, exit_status.REFUSED)
