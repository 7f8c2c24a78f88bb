"""The folders that a script's launch owns.

A script's intent is unknown until it saves, so that is when it claims a folder. Jobs that only load are not affected.
"""

from __future__ import annotations

import re
from functools import partial

from lighthouse.common import exit_status
from torchft_plus.core.manager.job.folders.owner import FolderOwner, owner_for
from torchft_plus.core.manager.job.saves.storage_errors import SaveDeclined
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.process import last_words
from torchft_plus.scripting.checkpoints.folder import RankFolder

_MAX_CLAIMS = 8
"""Each has a thread. A second launch of the same script already meets the first few."""


def series_of(folder: RankFolder) -> str:
    """Return what the folders have in common whose names differ only in numbers."""
    return re.sub(r"\d+", "", folder.name)


class Claims:
    """One rank's claims. Only rank 0 has any, and only the checks wait for the storage."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._owners: dict[str, FolderOwner] = {}
        self._last_of_series: dict[str, str] = {}

    def before_save(self, folder: RankFolder, prunes: bool, resumes: bool) -> None:
        """Claim ``folder`` if this launch's files can collide with another's there. Call in every group."""
        if self._settings.group_rank or folder.root in self._owners or not (prunes or resumes):
            return
        series = series_of(folder)
        gets_new_folders = self._last_of_series.get(series, folder.root) != folder.root
        self._last_of_series[series] = folder.root
        if not resumes and (gets_new_folders or len(self._owners) >= _MAX_CLAIMS):
            return
        report = partial(last_words.report, exit_status.REFUSED)
        owner = owner_for(folder.storage, folder.root, self._settings, report)
        try:
            owner.start()
        except RuntimeError:
            return  # No thread can start while Python exits.
        self._owners[folder.root] = owner

    def require(self, folder: RankFolder) -> None:
        """Raise SaveDeclined if another launch has ``folder``. A failure of the storage is left for the save to report."""
        owner = self._owners.get(folder.root)
        if owner is not None and not owner.check() and owner.is_ousted:
            raise SaveDeclined(f"another launch is writing checkpoints to {folder.name}")

    def may_prune(self, folder: RankFolder) -> bool:
        """Return False if this launch has claimed ``folder``, and cannot confirm that it still has it."""
        owner = self._owners.get(folder.root)
        return owner is None or owner.check()

    def release(self, whole_launch: bool) -> None:
        """See ``FolderOwner.release``."""
        owners = self._owners
        self._owners = {}
        self._last_of_series.clear()
        for owner in owners.values():
            owner.release(whole_launch)
