"""Replaces a checkpoint of several files that is written in place, so that one of the two is complete at every moment.

The old one is first *set aside*, as hard links if possible. It counts as the checkpoint until the new one is complete.
A set of files gets its mark last, and loses it first. A front end says only where the files lie.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from torchft_plus.core.manager.job.saves.storage import Storage

type OnAllRanks = Callable[[Callable[[], Any]], list[Any]]
"""Runs an action on each rank that has files, and returns their JSON results. An ``OSError`` is raised on all."""


def _alone(action: Callable[[], Any]) -> list[Any]:
    return [action()]


@dataclass(frozen=True, slots=True)
class FileSet:
    """One rank's files of a checkpoint, in one place. Other files in the folder are left alone."""

    folder: str
    mark: str
    """The set is complete once it has this file."""
    others: re.Pattern[str] | None = None
    """The names of its other files. None if the mark is the only one, and a save replaces it with one rename."""
    prefix: str = ""
    """Precedes each of these names in this place."""

    def path(self, name: str) -> str:
        """Return the place of one of the files."""
        return f"{self.folder}/{self.prefix}{name}"

    def among(self, names: list[str]) -> list[str]:
        """Return the set's files in a listing of the folder, without the prefix, and the mark first."""
        plain = [name.removeprefix(self.prefix) for name in names if name.startswith(self.prefix)]
        own = [name for name in plain if name == self.mark or (self.others and self.others.fullmatch(name))]
        return sorted(own, key=lambda name: (name != self.mark, name))


@dataclass(frozen=True, slots=True)
class Replacement:
    """The two places of one checkpoint. The methods raise ``OSError``, and remove nothing on the word of a failed query."""

    storage: Storage
    usual: FileSet
    aside: FileSet
    stamp_of: Callable[[FileSet], str] | None = None
    """Tells the complete sets of different saves apart, if the format can."""

    def set_aside(
        self, on_all_ranks: OnAllRanks = _alone, before_removal: Callable[[], object] = tuple
    ) -> bool:
        """Free the usual names, so that no file of a new save can complete an earlier one. Return whether files are aside."""
        usual: list[str] = []
        aside: list[str] = []

        def look(renews: bool = False) -> dict[str, bool]:
            listings: dict[str, list[str]] = {}
            for folder in dict.fromkeys([self.usual.folder, self.aside.folder]):
                if renews:
                    self.storage.renew(folder)
                listings[folder] = self.storage.names(folder)
            usual[:] = self.usual.among(listings[self.usual.folder])
            aside[:] = self.aside.among(listings[self.aside.folder])
            return {"complete": self.usual.mark in usual, "used": bool(usual), "aside": bool(aside)}

        def is_copied() -> bool:
            with self.storage.opened(self.usual.path(self.usual.mark)):  # It raises if the listing was stale.
                return self.aside.mark in aside and self._are_one_save()

        def copy() -> None:
            try:
                self._duplicate(usual, self.usual, self.aside)
            except FileNotFoundError:
                if not self.has(self.aside):  # Otherwise another group is replacing it too.
                    raise

        ranks = on_all_ranks(look)
        is_one_rename = len(ranks) == 1 and self.usual.others is None
        if not is_one_rename and any(rank["used"] for rank in ranks):
            ranks = on_all_ranks(
                lambda: look(renews=True)
            )  # What a cache remembers must not decide a removal.
        has_aside = any(rank["aside"] for rank in ranks)
        if is_one_rename:
            return has_aside
        if all(rank["complete"] for rank in ranks) and not (has_aside and all(on_all_ranks(is_copied))):
            if has_aside:  # These are from a yet earlier save.
                on_all_ranks(lambda: self._remove(aside, self.aside))
            on_all_ranks(copy)
            has_aside = True
        if any(rank["used"] for rank in ranks):
            before_removal()
            # The files may share their data with those aside, so they must not be opened for writing.
            on_all_ranks(lambda: self._remove(usual, self.usual))
        return has_aside

    def drop_aside(self) -> None:
        """Remove this rank's files aside. Call when a save that supersedes them is complete on all ranks."""
        self._remove(self._files(self.aside), self.aside)

    def settle(self) -> bool:
        """Call when a save has ended. Unless it has replaced the checkpoint, put that back. Return whether one is in place.

        Only for a set that holds the files of all ranks.
        """
        usual = self._files(self.usual)
        aside = self._files(self.aside)
        if self.usual.mark not in usual:
            if self.aside.mark not in aside:
                return False
            self._remove(usual, self.usual)
            self._duplicate(aside, self.aside, self.usual)
        self._remove(aside, self.aside)
        return True

    def is_replaced(self) -> bool:
        """Return whether a later save is complete in the usual place, so that the files aside are of no use."""
        if not self.has(self.usual):
            return False
        return not (self.has(self.aside) and self._are_one_save())

    def has(self, files: FileSet) -> bool:
        """Return whether this rank's set is complete in that place."""
        return files.mark in self._files(
            files
        )  # Unlike a lookup, a listing renews what a client of NFS remembers.

    def _are_one_save(self) -> bool:
        """A cache may still show the usual files after another host has set them aside. Then the copy is the only one."""
        return self.stamp_of is not None and self.stamp_of(self.usual) == self.stamp_of(self.aside)

    def _files(self, files: FileSet) -> list[str]:
        return files.among(self.storage.names(files.folder))

    def _duplicate(self, names: list[str], source: FileSet, target: FileSet) -> None:
        for name in reversed(names):
            self.storage.duplicate(source.path(name), target.path(name))

    def _remove(self, names: list[str], files: FileSet) -> None:
        for name in names:
            self.storage.withdraw(files.path(name))
