"""The folders that a script's launch owns.

A script's intent is unknown until it asks for a save, so that is when it claims a folder. Jobs that only load are not
affected.
"""

from __future__ import annotations

import contextlib
import logging
import re
from dataclasses import replace
from functools import partial

from lighthouse.common import exit_status
from torchft_plus.core.manager.job.folders import holders
from torchft_plus.core.manager.job.folders.claim_files import ClaimFiles
from torchft_plus.core.manager.job.folders.claims import ClaimHolder
from torchft_plus.core.manager.job.folders.keeper import FolderKeeper
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process import deadlines, exit_report
from torchft_plus.scripting.checkpoints.folder import RankFolder

logger = logging.getLogger(__name__)

_MAX_CLAIMS = 8
"""Each has a thread. A second launch of the same script already meets the first few."""


def series_of(folder: RankFolder) -> str:
    """Return what the folders have in common whose names differ only in numbers."""
    return re.sub(r"\d+", "", folder.name)


class Claims:
    """One rank's claims. Only rank 0 has any, and only the checks wait for the storage."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._keepers: dict[str, FolderKeeper] = {}
        self._last_of_series: dict[str, str] = {}
        self._warned: set[str] = set()

    def warn_of_owner(self, folder: RankFolder) -> None:
        """Log once if another launch has a claim on ``folder``. Only a wait could show that it is alive."""
        if self._settings.group_rank or folder.root in self._warned:
            return
        with contextlib.suppress(OSError):
            if (other := self._other_holder(folder)) is not None:
                self._warned.add(folder.root)
                logger.warning(
                    "another launch (job id %s, process %d on %s) has a claim on %s. If it is still alive when this one"
                    " first saves there, this one ends with status 2: to run both, give each a folder of its own",
                    other.job_id,
                    other.pid,
                    other.host,
                    folder.name,
                )

    def _other_holder(self, folder: RankFolder) -> ClaimHolder | None:
        files = ClaimFiles(folder.storage, folder.root, "owner")
        names, _ = files.listing()
        # One claim stands for its launch. Reading all would take long for a launch of many groups.
        claim = files.read(min(names)) if names else None
        own = holders.holder_of(self._settings)
        if claim is None or claim.holder.token == own.token:
            return None
        if holders.has_ended(claim.holder) or own.succeeds(claim.holder):
            return None
        own = replace(own, instance=holders.lighthouse_instance(self._settings))
        return None if own.trains_with(claim.holder) else claim.holder

    def before_training(self, folder: RankFolder) -> None:
        """Claim a folder that the script resumes from and saves in. The process ends if another live launch has it."""
        self.before_save(folder, prunes=False, resumes=True)
        if (keeper := self._keepers.get(folder.root)) is not None:
            ends_within(start_reading(keeper.owner.check), deadlines.SILENT_OWNER_S)

    def before_save(self, folder: RankFolder, prunes: bool, resumes: bool) -> None:
        """Claim ``folder`` if this launch's files can collide with another's there. Call in every group."""
        if self._settings.group_rank or folder.root in self._keepers or not (prunes or resumes):
            return
        series = series_of(folder)
        gets_new_folders = self._last_of_series.get(series, folder.root) != folder.root
        self._last_of_series[series] = folder.root
        if not resumes and (gets_new_folders or len(self._keepers) >= _MAX_CLAIMS):
            return
        report = partial(exit_report.report, exit_status.REFUSED)
        keeper = FolderKeeper(folder.storage, folder.root, self._settings, report)
        try:
            keeper.owner.start()
        except RuntimeError:
            return  # No thread can start while Python exits.
        self._keepers[folder.root] = keeper

    def require(self, folder: RankFolder) -> None:
        """Raise SaveDeclined if another launch has ``folder``. A failure of the storage is left for the save to report."""
        if (keeper := self._keepers.get(folder.root)) is not None:
            keeper.prepare_save()

    def may_prune(self, folder: RankFolder) -> bool:
        """Return False if this launch has claimed ``folder``, and cannot confirm that it still has it."""
        keeper = self._keepers.get(folder.root)
        return keeper is None or keeper.may_remove()

    def release(self, whole_launch: bool) -> None:
        """See ``FolderKeeper.close``."""
        keepers = self._keepers
        self._keepers = {}
        self._last_of_series.clear()
        for keeper in keepers.values():
            keeper.close(whole_launch)
