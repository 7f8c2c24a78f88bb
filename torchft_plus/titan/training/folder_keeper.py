"""Keeps torchtitan's checkpoint folder to one owner and one history. Only rank 0 of a group that may save has one."""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import uuid
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import replace

from lighthouse.common.event_schema import Refusal
from lighthouse.common.formats import FormatError
from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.manager.job.folders import holders
from torchft_plus.core.manager.job.folders.history import History
from torchft_plus.core.manager.job.folders.owner import FolderInUse, FolderOwner, owner_for
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.manager.job.saves.storage_errors import SaveDeclined
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process import deadlines
from torchft_plus.titan.training.port import CheckpointPort
from torchft_plus.titan.training.step_folder import StepFolder, Steps

logger = logging.getLogger(__name__)

_POLL_S = 0.2
_TURN = "leaver-"


class FolderKeeper:
    """One group's claim on the folder, and the changes that it makes to the folder's history.

    Args:
        port: torchtitan's checkpoint manager.
        settings: this rank's.
        report_loss: logs why the process ends, if another launch takes the folder.
    """

    def __init__(
        self, port: CheckpointPort, settings: Settings, report_loss: Callable[[str, Refusal], object]
    ) -> None:
        self._port = port
        self._settings = settings
        self.folder = StepFolder(port)
        self.owner = owner_for(self.folder.storage, self.folder.root, settings, report_loss)
        self._planned: History | None = None
        """The history that begins if this group trains on from the checkpoint that it has loaded."""
        self._unstored: History | None = None
        """The history that has begun, but is not stored yet. Every save must store it first."""
        self._storing: Future[None] | None = None
        self._history_lock = threading.Lock()
        self._discarded: list[int] = []
        self._turn: FolderOwner | None = None
        """This group's claim to be the one leaving group that saves, from ``await_turn`` until ``end_turn``."""
        self._pruning_for: int | None = None
        """The step of the save whose pruning has listed the folder, or None if none has."""
        self._steps_at_pruning: Steps | None = None
        """What that listing has found. None if it has failed or the claim is uncertain, and then nothing is pruned."""
        port.prune_only_if(self._may_prune)

    # --- the history ---

    def loaded(self, base: int, steps: Steps) -> None:
        """Plan the history that follows the loaded checkpoint of step ``base``, which was chosen from ``steps``."""
        self._planned = self.folder.history_after(base, steps)
        self._discarded = steps.discarded

    def first_commit(self, follows_load: bool, is_writer_group: bool) -> None:
        """Begin the planned history. A launch that never trains changes nothing, and a late group leaves it to the others."""
        history = self._planned
        self._planned = None
        if not follows_load:
            return
        self._unstored = history

        def begin() -> None:
            try:
                self._store_history()
            except OSError as error:
                logger.warning(
                    "the next launch may resume from a checkpoint that this one discards: %s", error
                )
                return
            discarded = self._discarded if history is None else self.folder.steps().discarded
            if discarded and is_writer_group:
                logger.warning(
                    "%s has checkpoints of a discarded history, of the steps %s. They are loaded only with load_step, do"
                    " not count towards keep_latest_k, and stay until this run saves the same step",
                    self._port.folder,
                    ", ".join(map(str, sorted(discarded))),
                )

        if history is not None or self._discarded:
            self._storing = start_reading(begin)

    def _store_history(self) -> None:
        with self._history_lock:
            if self._unstored is not None:
                self._require_folder()
                self.folder.store(self._unstored)
                self._unstored = None

    # --- saves ---

    def prepare_save(self) -> None:
        """Check the claim and store the history, before each save. Raise OSError if the save must not be written."""
        self._require_folder()
        self._store_history()  # Without it, a later launch would prefer a discarded checkpoint to this one.
        self._pruning_for = None

    def _require_folder(self) -> None:
        """Raise ``SaveDeclined`` if another launch has taken the folder.

        If the claims cannot be read, the save is still tried. Only the pruning needs certainty.
        """
        if not self.owner.check() and self.owner.is_ousted:
            raise SaveDeclined(f"another launch has taken over {self._port.folder}")

    def _may_prune(self, step: int, saving: int) -> bool:
        if self._pruning_for != saving:
            steps = None
            with contextlib.suppress(OSError, FormatError):
                steps = self.folder.steps() if self.owner.check() else None
            self._steps_at_pruning = steps
            self._pruning_for = saving
        steps = self._steps_at_pruning
        return steps is not None and self.folder.is_superseded(step, saving, steps)

    def has(self, step: int) -> bool:
        """Return whether the current history is known to have a complete checkpoint of ``step``."""
        with contextlib.suppress(OSError, FormatError):
            self._store_history()
            return step in self.folder.steps().current
        return False

    def await_turn(self, step: int, quorum_id: int, timeout_s: float) -> bool:
        """Wait until no other leaving group saves, and return whether ``step`` is still missing. Then call ``end_turn``.

        Whatever stops the job may kill the writer once this group has exited, so this one stays until the save is complete.
        """
        end_s = time.monotonic() + timeout_s
        # With a token and a job of its own, each group competes for the turn as launches do for the folder.
        alone = uuid.uuid4().hex[:12]
        holder = replace(holders.holder_of(self._settings), token=alone, job_id=alone)
        # A group that has died in an earlier save must not delay this one, which may have only a short grace period.
        subject = f"{_TURN}{step}-{quorum_id}"
        while not self.has(step) and time.monotonic() < end_s:
            self._turn = FolderOwner(self.folder.storage, self.folder.root, holder, subject=subject)
            try:
                self._turn.acquire()
            except FolderInUse:
                time.sleep(_POLL_S)
            else:
                return not self.has(step)
        return False

    def end_turn(self) -> None:
        """Let another leaving group save."""
        if self._turn is not None:
            self._turn.release()
            self._turn = None

    def close(self, whole_launch: bool) -> None:
        """Give up the folder. See ``FolderOwner.release``."""
        if self._storing is not None:
            ends_within(self._storing, deadlines.RELEASE_OF_FOLDER_S)
        if whole_launch and not self.owner.is_ousted:
            ends_within(start_reading(self._remove_turns), deadlines.RELEASE_OF_FOLDER_S)
        self.owner.release(whole_launch)

    def _remove_turns(self) -> None:
        """Remove the claims of groups that have died while they saved."""
        storage = self.folder.storage
        records = f"{self.folder.root}/{OWN_FOLDER}"
        for name in storage.names(records):
            if name.startswith(_TURN):
                storage.remove(f"{records}/{name}", storage.names(f"{records}/{name}"))


class StepWrite:
    """Rank 0's part in one save, around torchtitan's own.

    Args:
        keeper: None on the other ranks, where the methods do nothing.
        port, step, last_step: as for ``CheckpointPort.save``.
        forget: called with the path of a checkpoint that is moved aside.
    """

    def __init__(
        self,
        keeper: FolderKeeper | None,
        port: CheckpointPort,
        step: int,
        last_step: bool,
        forget: Callable[[str], object],
    ) -> None:
        self._keeper = keeper
        self._port = port
        self._step = step
        self._last_step = last_step
        self._forget = forget
        self._has_begun = False
        """Whether the save may have changed the folder, so that ``discard`` has something to undo."""
        self._replaces = False
        """Whether the step had a checkpoint already, which is kept aside until the save has ended."""

    def begin(self) -> None:
        """Make the step's folder ready to be written. Raises OSError."""
        self._has_begun = False
        self._replaces = False
        if self._keeper is None:
            return
        self._keeper.prepare_save()
        path = self._port.path_of(self._step, self._last_step)
        # A final export may have a folder of its own.
        is_usual_place = path == self._port.path_of(self._step)
        self._replaces = is_usual_place and self._keeper.folder.has_torch_checkpoint(self._step)
        self._has_begun = True
        if self._replaces:
            if "://" not in path:
                self._forget(path)
            self._keeper.folder.set_aside(self._step)

    def complete(self) -> None:
        """Tidy the folder after a save that has succeeded. Never raises."""
        if self._keeper is None or self._keeper.owner.is_ousted:
            return
        if self._replaces:
            with contextlib.suppress(OSError):
                self._keeper.folder.settle(self._step)
        self._keeper.folder.tidy(self._step)

    def discard(self) -> None:
        """Remove what a failed save has left, because it would use disk space. Raises OSError."""
        if self._keeper is None or not self._has_begun or self._keeper.owner.is_ousted:
            return
        if self._replaces:
            self._keeper.folder.settle(self._step)
        else:
            self._port.remove(self._step, self._last_step)
