"""The folders that a script's launch owns.

A script claims the folder that it resumes from, unless it seems only to read that, and any folder that it prunes.
"""

from __future__ import annotations

import os
import re
from functools import partial

from lighthouse.common import exit_status
from torchft_plus.core.manager.job.folders.keeper import FolderKeeper
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.manager.job.saves.storage import LocalStorage
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process import deadlines, exit_report
from torchft_plus.scripting.checkpoints.folder import RankFolder

_MAX_CLAIMS = 8
"""Each has a thread. A second launch of the same script already meets the first few."""


def series_of(folder: RankFolder) -> str:
    """Return what the folders have in common whose names differ only in numbers."""
    return re.sub(r"\d+", "", folder.name)


def _is_read_only(folder: RankFolder) -> bool:
    is_local = isinstance(folder.storage, LocalStorage)
    return is_local and not os.access(folder.root, os.W_OK) and folder.storage.is_dir(folder.root)


class Claims:
    """One rank's claims. Only rank 0 has any, and only the checks wait for the storage."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._keepers: dict[str, FolderKeeper] = {}
        self._last_of_series: dict[str, str] = {}

    def before_training(self, folder: RankFolder, waits: bool = True) -> None:
        """Claim a folder that the script resumes from. The process ends if another live launch has it."""
        if waits and not self._settings.group_rank:
            look = start_reading(partial(_is_read_only, folder))
            if ends_within(look, deadlines.LISTING_S) and look.exception() is None and look.result():
                return
        self.before_save(folder, prunes=False, resumes=True)
        if waits and (keeper := self._keepers.get(folder.root)) is not None:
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

    def give_up(self, folder: RankFolder) -> None:
        """Release this group's claim on ``folder``, if it has one. A save there claims it again."""
        if (keeper := self._keepers.get(folder.root)) is not None and not keeper.owner.is_ousted:
            del self._keepers[folder.root]
            self._last_of_series.pop(series_of(folder), None)
            keeper.close(whole_launch=False)

    def refuge(self, folder: RankFolder, looks: bool) -> str:
        """See ``FolderOwner.refuge``."""
        keeper = self._keepers.get(folder.root)
        return "" if keeper is None else keeper.owner.refuge(looks)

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
