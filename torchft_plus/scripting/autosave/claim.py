"""Which of two live runs may change a named autosave folder, if neither can ask the other's Lighthouse.

The *epoch* in a run's quorum ids is its fencing token: all its groups know it, and a later Lighthouse has a higher one. The
writer puts it into ``owner.json``, and changes nothing in a folder that has a higher one. A run that starts without peers
erases the epoch, so a dead owner never blocks the folder, whatever its clock was.
"""

from __future__ import annotations

import threading
from collections.abc import Callable

from lighthouse.common.formats import FormatError
from lighthouse.core.ids import COUNTER_BITS
from torchft_plus.core.manager.job.saves.storage_errors import SaveDeclined
from torchft_plus.core.manager.settings import Settings
from torchft_plus.scripting.autosave import guards
from torchft_plus.scripting.checkpoints.folder import RankFolder


class ClaimLost(SaveDeclined):
    """Another run has the folder."""


class Claim:
    """One rank's view of its run's claim. Only ``follow`` touches no file.

    Args:
        folder, settings: this rank's.
        holds_other_job: reads whether the folder's record is of another job. It may raise ``OSError``.
    """

    def __init__(self, folder: RankFolder, settings: Settings, holds_other_job: Callable[[], bool]) -> None:
        self._folder, self._settings, self._holds_other_job = folder, settings, holds_other_job
        self._epochs: tuple[int, ...] = ()
        """Those of this run that this process has seen."""
        self._lock = threading.Lock()

    def follow(self, quorum_id: int) -> int:
        """Note a quorum of this run, and return its epoch."""
        epoch = quorum_id >> COUNTER_BITS
        if epoch not in self._epochs:
            self._epochs += (epoch,)
        return epoch

    def hold(self) -> None:
        """Take or keep the folder. Call on rank 0, after ``follow``.

        Raises:
            ClaimLost: a later run has claimed the folder, or another job has saved in it.
            OSError: the storage has failed.
        """
        with self._lock:
            own, found = max(self._epochs), self._read()
            if found == own:
                return
            is_takeover = found not in self._epochs
            if (found or 0) > own or (is_takeover and self._holds_other_job()):
                raise self._lost()
            guards.claim(self._folder, self._settings, own)
            # The last owner checks its claim after it has written the record, so one of the two sees the other.
            if is_takeover and self._holds_other_job():
                raise self._lost()

    def require(self) -> None:
        """Raise ClaimLost if another run has the folder, or OSError if that cannot be read."""
        found = self._read()
        if found is None or found in self._epochs:
            return
        if found > max(self._epochs, default=0) or self._holds_other_job():
            raise self._lost()

    def _read(self) -> int | None:
        try:
            epoch = guards.read_owner(self._folder).get("epoch")
        except FormatError as error:
            raise self._lost() from error
        return epoch if isinstance(epoch, int) else None

    def _lost(self) -> ClaimLost:
        return ClaimLost(
            "another run has taken the autosave folder, so this one writes and removes nothing there: stop one of"
            f" the two, and give it another folder than {self._folder.name}"
        )
