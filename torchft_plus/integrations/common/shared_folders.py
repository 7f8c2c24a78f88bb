"""Makes all groups write where the job's first writer does, also if each process has chosen a name of its own."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import xxhash

from torchft_plus.manager.job.services import JobServices

_KEY = "output folders"


@dataclass(frozen=True, slots=True)
class Setting:
    """An attribute of a framework's object that names an output folder."""

    owner: object
    name: str

    @property
    def folder(self) -> str:
        """The attribute's value, or an empty string if it is not set."""
        return os.fspath(getattr(self.owner, self.name) or "")


class _Choice:
    """The part that is sent with the state."""

    def __init__(self) -> None:
        self.folders: list[str] | None = None
        """None until the groups have chosen."""
        # Another launch may resume from this one's autosave, and name another folder on purpose.
        self._launch = xxhash.xxh64_hexdigest(
            repr([os.environ.get("TORCHFT_PLUS_EVENTS"), sys.argv]).encode()
        )

    def get(self) -> list[object]:
        return [self._launch, self.folders]

    def set(self, values: Sequence[list[str] | str | None]) -> None:
        launch, folders = values
        if launch == self._launch and isinstance(folders, list):
            self.folders = folders


class SharedFolders:
    """Chooses the folders in the run's first step, and applies the choice once in each process.

    Args:
        services: this rank's.
        warn: reports that a folder was replaced.
    """

    def __init__(self, services: JobServices, warn: Callable[[str], object]) -> None:
        self._services = services
        self._warn = warn
        self._choice = _Choice()
        self._pending: list[Setting] = []
        """The settings to which the choice has not been applied yet."""
        services.held_values.companions[_KEY] = (self._choice.get, self._choice.set)

    def add(self, owner: object, name: str) -> None:
        """Share an attribute. All groups must make the same calls before their first step."""
        self._pending.append(Setting(owner, name))

    def offer(self) -> None:
        """Call within a step in which this group holds the run's state."""
        services = self._services
        if self._pending and self._choice.folders is None and services.settings.group_rank == 0:
            folders = [setting.folder for setting in self._pending]
            services.notes.offer(_KEY, folders, priority=int(services.is_writer_group))

    def follow(self) -> None:
        """Call between two steps."""
        if self._choice.folders is None:
            self._choice.folders = self._services.notes.chosen(_KEY)
        if self._choice.folders is None:
            return
        pending, self._pending = self._pending, []
        for setting, folder in zip(pending, self._choice.folders, strict=False):
            if folder and os.path.realpath(folder) != os.path.realpath(setting.folder):
                self._replace(setting, folder)

    def _replace(self, setting: Setting, folder: str) -> None:
        unused = setting.folder
        setattr(setting.owner, setting.name, folder)
        self._warn(
            f"{setting.name} is {unused!r} in this group, which uses the first writer's instead: {folder!r}"
        )
        with contextlib.suppress(OSError):
            os.rmdir(unused)  # It would look like the newest result.
