"""Keeps a checkpoint folder to one owner and one history, whatever its layout. Rank 0 of a group that may save has one.

A write needs only that no other launch is known to have the folder. A removal needs certainty that this one has it.
Whatever a save does not depend on is *upkeep*, which runs in order on other threads than the one that trains.
"""

from __future__ import annotations

import contextlib
import logging
import threading
import time
import uuid
from collections.abc import Callable
from concurrent import futures
from concurrent.futures import Future
from dataclasses import replace

from lighthouse.common.event_schema import Refusal
from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.folders import holders
from torchft_plus.core.manager.job.folders.history import History
from torchft_plus.core.manager.job.folders.history_file import change_history
from torchft_plus.core.manager.job.folders.owner import FolderInUse, FolderOwner, owner_for
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.manager.job.saves.storage import Storage
from torchft_plus.core.manager.job.saves.storage_errors import SaveDeclined, cause_of
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process import deadlines

logger = logging.getLogger(__name__)

_POLL_S = 0.2
_TURN = "leaver-"


class FolderKeeper:
    """One group's claim on a folder, and the changes that it makes there besides its saves. Any thread may call the methods.

    Args:
        storage, root: the folder.
        settings: this rank's.
        report_loss: see ``owner_for``.
    """

    def __init__(
        self, storage: Storage, root: str, settings: Settings, report_loss: Callable[[str, Refusal], object]
    ) -> None:
        self._storage = storage
        self._root = root
        self.name = without_password(storage.describe(root))
        self._settings = settings
        self.owner = owner_for(storage, root, settings, report_loss)
        self._unstored: History | None = None
        """The history that has begun, but is not stored yet. Every save must store it first."""
        self._history_lock = threading.Lock()
        self._upkeep: Future[None] | None = None
        """The last piece of upkeep. It ends after all earlier ones."""
        self._upkeep_lock = threading.Lock()
        self._turn: FolderOwner | None = None
        """This group's claim to be the one leaving group that saves, from ``await_turn`` until ``end_turn``."""

    def prepare_save(self) -> None:
        """Call before each save. It makes no request while the heartbeats succeed and the history is stored.

        Raises:
            SaveDeclined: another launch has the folder. If the claims cannot be read, the save is still tried.
            OSError: the history cannot be stored, so a later launch would prefer a discarded checkpoint to this one.
        """
        if not (self.owner.is_certain or self.owner.check()) and self.owner.is_ousted:
            raise SaveDeclined(f"another launch is writing checkpoints to {self.name}")
        if self._unstored is None:
            return
        with self._history_lock:
            if (history := self._unstored) is not None:  # pyright: ignore[reportUnnecessaryComparison]
                change_history(self._storage, self._root, lambda _: history)
                self._unstored = None

    def may_remove(self) -> bool:
        """Look at the claims, and return whether checkpoints may be removed now."""
        return self.owner.check()

    def begin_history(self, history: History) -> None:
        """Roll the folder back. That is stored in the background, and at the latest before the next save."""
        self._unstored = history
        self.later(self.prepare_save, "the next launch may resume from a checkpoint that this one discards")

    # --- upkeep ---

    def later(self, action: Callable[[], object], consequence: str) -> None:
        """Run ``action`` in the background, after all earlier upkeep. If it fails, log the ``consequence``."""

        def run(earlier: list[Future[None]]) -> None:
            futures.wait(earlier)
            try:
                action()
            except Exception as error:  # noqa: BLE001 - a framework's own code raises those of any storage library
                logger.warning("%s: %s: %s", self.name, consequence, cause_of(error))

        with self._upkeep_lock, contextlib.suppress(RuntimeError):  # No thread can start while Python exits.
            earlier = [] if self._upkeep is None else [self._upkeep]
            self._upkeep = start_reading(lambda: run(earlier))

    def await_upkeep(self, timeout_s: float) -> None:
        """Wait until the upkeep so far has ended, or the time is over."""
        if (upkeep := self._upkeep) is not None:
            ends_within(upkeep, timeout_s)

    # --- leaving ---

    def await_turn(self, name: str, is_saved: Callable[[], bool], timeout_s: float) -> bool:
        """Wait until no other leaving group saves, and return whether the save is still missing. Then call ``end_turn``.

        Whatever stops the job may kill the writer once this group has exited, so this one stays until the save is complete.

        Args:
            name: tells this save from earlier ones, in which a group may have died. That must not delay this one.
            is_saved: returns whether the save is known to be complete.
            timeout_s: the longest wait.
        """
        end_s = time.monotonic() + timeout_s
        # With a token and a job of its own, each group competes for the turn as launches do for the folder.
        alone = uuid.uuid4().hex[:12]
        holder = replace(holders.holder_of(self._settings), token=alone, job_id=alone)
        while not is_saved() and time.monotonic() < end_s:
            self._turn = FolderOwner(self._storage, self._root, holder, subject=f"{_TURN}{name}")
            try:
                self._turn.acquire()
            except FolderInUse:
                time.sleep(_POLL_S)
            else:
                return not is_saved()
        return False

    def end_turn(self) -> None:
        """Let another leaving group save."""
        if self._turn is not None:
            self._turn.release()
            self._turn = None

    def close(self, whole_launch: bool) -> None:
        """Give up the folder. See ``FolderOwner.release``."""
        if whole_launch and not self.owner.is_ousted:
            self.later(self._remove_turns, "the claims of dead groups remain")
        self.await_upkeep(deadlines.RELEASE_OF_FOLDER_S)
        self.owner.release(whole_launch)

    def _remove_turns(self) -> None:
        """Remove the claims of groups that have died while they saved."""
        records = f"{self._root}/{OWN_FOLDER}"
        for name in self._storage.names(records):
            if name.startswith(_TURN):
                self._storage.remove(f"{records}/{name}", self._storage.names(f"{records}/{name}"))
