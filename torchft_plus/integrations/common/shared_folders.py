"""Makes all groups write where the job's first writer does, also if each process has chosen a name of its own."""

from __future__ import annotations

import atexit
import os
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import xxhash

from lighthouse.common.ownership import remove_if_empty
from torchft_plus.core.manager.job.services import JobServices

_KEY = "output folders"
_UNUSED = "unused folders"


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
        services.record.send_to_joiners(_KEY, self._choice.get, self._choice.set)
        self._unused: dict[str, list[str]] = {}
        """By group, the folders that its last process had named. They are sent with the state."""
        self._unreported: list[str] = []
        services.record.send_to_joiners(_UNUSED, self._unused.copy, self._unused.update)

    def add(self, owner: object, name: str) -> None:
        """Share an attribute. All groups must make the same calls before their first step."""
        self._pending.append(Setting(owner, name))

    def offer(self) -> None:
        """Call within a step in which this group holds the run's state."""
        services = self._services
        if self._pending and self._choice.folders is None and services.settings.group_rank == 0:
            folders = [setting.folder for setting in self._pending]
            services.step.notes.offer(_KEY, folders, priority=int(services.writer.is_writer_group))
        if self._unreported:
            services.step.notes.offer(_UNUSED, [services.settings.replica_id, self._unreported])
            self._unreported = []

    def follow(self) -> None:
        """Call between two steps."""
        if self._choice.folders is None:
            self._choice.folders = self._services.step.notes.chosen(_KEY)
        if self._choice.folders is None:
            return
        pending = self._pending
        self._pending = []
        for setting, folder in zip(pending, self._choice.folders, strict=False):
            if folder and os.path.realpath(folder) != os.path.realpath(setting.folder):
                self._replace(setting, folder)
        self._unused.update(self._services.step.notes.offered(_UNUSED))

    def _replace(self, setting: Setting, folder: str) -> None:
        unused = setting.folder
        setattr(setting.owner, setting.name, folder)
        self._warn(
            f"{setting.name} is {unused!r} in this group, which uses the first writer's instead: {folder!r}"
        )
        settings = self._services.settings
        if settings.group_rank == 0:
            self._unreported.append(unused)
        # An empty folder would look like the newest result, but the script may write there until it ends.
        for left in (unused, *self._unused.get(settings.replica_id, [])):
            atexit.register(remove_if_empty, os.path.abspath(left))
