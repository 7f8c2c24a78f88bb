"""The saves that the stock job lacks: of the last commit, when the group leaves, its only copy is at risk, or an operator asks.

A job without a checkpointer gets one only when there is such a save to load or to write, so it costs nothing until then.
"""

from __future__ import annotations

import torch.distributed as dist

from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.saves.storage_errors import StorageUnavailable
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.state.joiner.fsdp import reshard_all
from torchft_plus.titan.manager_setup import settings_of
from torchft_plus.titan.training import unfinished
from torchft_plus.titan.training.checkpoint import CommittedCheckpoints
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.disk import Disk, by_leader


class LastSaves(StepObserver):
    """Those of one rank. All ranks of a group make the same calls.

    Args:
        context, disk, checkpoints: The session's.
        folder: The result of ``unfinished.folder_for``.
    """

    def __init__(self, context: Context, disk: Disk, checkpoints: CommittedCheckpoints, folder: str) -> None:
        self._context = context
        self._port = context.port
        self._disk = disk
        self._checkpoints = checkpoints
        self._folder = folder if context.port.checkpoints is None else ""
        """Where a job without a checkpointer saves, or an empty string."""
        if self._folder and dist.get_world_size() > 1:  # A recipe may have a value that depends on the rank.
            self._folder = by_leader(lambda: folder, self._port.device)
        self.committed_tokens = 0
        """The trainer's count before the running step has added to it."""
        self.is_requested = False
        """An operator's save is due, and waits for the end of the trainer's step."""

    def find_earlier(self) -> None:
        """Let the next load take what the same job has left. Raises ``StorageUnavailable`` on all ranks."""
        if not self._folder:
            return

        def look() -> list[str] | str:
            try:
                return unfinished.saves_beside(self._folder)
            except StorageUnavailable as error:
                return error.problem

        found = by_leader(look, self._port.device)
        if isinstance(found, str):
            raise StorageUnavailable(found)
        name = without_password(self._folder)
        if self._folder in found:
            self._add_checkpointer()
            text = f"the same job has ended unfinished before, and continues: remove {name} to start over"
        elif found:
            text = (
                f"a job with other settings or code has left its last step in {without_password(found[0])}, and this one"
                " starts from step 0. To continue from there, enable checkpoints and move the newest step-N into their folder"
            )
        else:
            return
        self._disk.warnings.append(text)

    def has_place_to_save(self) -> bool:
        port = self._port.checkpoints
        return bool(self._folder) or (port is not None and not port.load_only)

    def save_at_risk(self, within_step: bool) -> None:
        port = self._port
        steps = port.completed_steps
        tokens = port.tokens
        reshard_all()  # An interrupted forward leaves gathered parameters, which the optimizers do not know.
        try:
            if within_step:
                port.tokens = self.committed_tokens
            self.save(is_at_risk=True)
        finally:
            port.completed_steps = steps
            port.tokens = tokens

    def save_on_request(self) -> bool:
        if not self.has_place_to_save():
            return False
        # The next window opens within the step of the sync.
        if job_of(self._context.manager).status.windowed:
            self.is_requested = True
        else:
            self.save_as_requested()
        return True

    def save_as_requested(self) -> None:
        """Save the last commit for an operator. Call before the next step computes anything."""
        steps = self._port.completed_steps
        reshard_all()
        try:
            self._disk.save_between_regular(self._rewind(), is_extra=not self._folder)
        finally:
            self._port.completed_steps = steps

    def save(self, is_at_risk: bool = False) -> None:
        """Save the last commit. See ``Disk.save_before_leaving``."""
        self._disk.save_before_leaving(self._rewind(), is_at_risk)

    def _rewind(self) -> int:
        """Make the trainer ready to save the last commit, and return its step."""
        context = self._context
        step = context.manager.last_commit().step * context.plugin.fault_tolerance.steps_per_commit
        self._port.completed_steps = step
        self._add_checkpointer()
        return step

    def _add_checkpointer(self) -> None:
        if self._folder and self._port.checkpoints is None:
            self._checkpoints.use(self._port.add_checkpointer(self._folder))

    def release_folder(self, has_finished: bool) -> None:
        """Give up the checkpoint folder, and remove what a finished job without a checkpointer no longer needs."""
        removes = bool(self._folder) and has_finished and dist.get_rank() == 0
        self._disk.release_folder(has_finished)
        if not self._folder:
            return
        self._port.close_added_checkpointer()
        if removes:
            unfinished.remove(self._folder, settings_of(self._context.plugin))
