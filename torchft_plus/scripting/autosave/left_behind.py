"""Lets the next launch of a command find the default autosave that an unfinished run has left in its run folder.

The user's folder for state has a symbolic link to it, whose name is a digest of the command, its files and the variables
that tell the tasks of a sweep apart. That launch treats it as a named folder, so it must prove that it is the same job, and
its success removes the autosaves.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

from lighthouse.common import ownership, strict_paths
from lighthouse.common.user_state import state_folder
from torchft_plus.core.config import RunFile
from torchft_plus.core.config.autosave_location import escape_autosave
from torchft_plus.core.config.options import DEFAULT_AUTOSAVE_VARIABLE
from torchft_plus.core.launch.compared.results import Results
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.process import deadlines
from torchft_plus.core.process.autosave_layout import RECORD, SUBFOLDER
from torchft_plus.core.process.command import digest
from torchft_plus.scripting.autosave.identity import task_variables


class LeftBehind:
    """The link for ``run``, whose paths are expanded. Create it before the job starts, because it reads the job's files."""

    def __init__(self, run: RunFile, environment: Mapping[str, str]) -> None:
        self._run = run
        self._environment = environment
        task = sorted(task_variables({**environment, **run.launch.env}).items())
        self._key = f"{Results(run).key}-{digest(repr(task))}"

    def find(self) -> str:
        """Return the folder that the same command has left, or an empty string."""
        try:
            folder = os.readlink(self._link())
        except OSError:
            return ""  # The run that could not store the link has said what to do.
        return folder if _may_have_record(folder) else ""

    def continuing(self, folder: str) -> tuple[RunFile, dict[str, str]]:
        """Return the run with ``folder`` as its autosave, and an environment that shows that no user has chosen it."""
        table = replace(self._run.fault_tolerance, autosave=escape_autosave(folder))
        environment = {**self._environment, DEFAULT_AUTOSAVE_VARIABLE: folder}
        return replace(self._run, fault_tolerance=table), environment

    def remember(self, folder: str) -> list[str]:
        """Link to the default folder of an unfinished run, if it has anything. Return lines for the console."""
        advice = f"add --autosave {folder}"
        if not _may_have_record(folder):
            return []
        try:
            link = self._link()
            link.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            ownership.remove_own(link, within=link.parent)
            link.symlink_to(folder)
        except OSError:
            return [f"The run has left an autosave. To resume from it, {advice}"]
        return [
            f"The same command continues from the run's autosave. If you change it or its script, {advice}"
        ]

    def _link(self) -> Path:
        return state_folder() / "unfinished" / self._key


def _may_have_record(folder: str) -> bool:
    """Storage that fails or hangs is left to the ranks, which try again and never start over for that."""
    look = start_reading(lambda: strict_paths.is_file(f"{folder}/{SUBFOLDER}/{RECORD}"))
    return not ends_within(look, deadlines.LISTING_S) or look.exception() is not None or look.result()
