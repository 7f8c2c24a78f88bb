"""Lets the next launch of a command find the default autosave that an unfinished run has left in its run folder.

The user's folder for state has a symbolic link to it, whose name is a digest of the command and its files. That launch
treats it as a named folder, so it must prove that it is the same job, and its success removes the autosaves.
"""

from __future__ import annotations

import os
from dataclasses import replace
from pathlib import Path

from lighthouse.common import ownership, strict_paths
from lighthouse.server.storage import StorageError, state_folder
from torchft_plus.core.config import RunFile
from torchft_plus.core.launch.compared.results import Results
from torchft_plus.core.process.autosave_layout import RECORD, SUBFOLDER


class LeftBehind:
    """The link for ``run``, whose paths are expanded. Create it before the job starts, because it reads the job's files."""

    def __init__(self, run: RunFile) -> None:
        self._run = run
        self._key = Results(run).key

    def find(self) -> str:
        """Return the folder that the same command has left, or an empty string."""
        try:
            folder = os.readlink(self._link())
        except (OSError, StorageError):
            return ""  # The run that could not store the link has said what to do.
        try:
            return folder if _has_record(folder) else ""
        except OSError:
            return folder  # The ranks try again, and never start over for an error.

    def continuing(self, folder: str) -> RunFile:
        """Return the run with ``folder`` as its autosave."""
        return replace(self._run, fault_tolerance=replace(self._run.fault_tolerance, autosave=folder))

    def remember(self, folder: str) -> list[str]:
        """Link to the default folder of an unfinished run, if it has anything. Return lines for the console."""
        advice = f"add --autosave {folder}"
        try:
            if not _has_record(folder):
                return []
            link = self._link()
            link.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            ownership.remove_own(link, within=link.parent)
            link.symlink_to(folder)
        except (OSError, StorageError):
            return [f"The run has left an autosave. To resume from it, {advice}"]
        return [
            f"The same command continues from the run's autosave. If you change it or its script, {advice}"
        ]

    def _link(self) -> Path:
        return state_folder() / "unfinished" / self._key


def _has_record(folder: str) -> bool:
    return strict_paths.is_file(f"{folder}/{SUBFOLDER}/{RECORD}")
