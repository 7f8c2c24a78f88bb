"""A folder of checkpoints: ``FOLDER/step-STEP-QUORUM/rank-RANK.safetensors`` for each rank of one group.

A checkpoint is complete when every rank's file is committed. Each rank looks only at its own files, because the ranks of a
group need not share a disk.

While a second save of the same commit replaces a checkpoint, each rank keeps its *previous* file beside it, under a hidden
name. That set counts only as a whole, and only while the files of the usual names are incomplete.
"""

from __future__ import annotations

import copy
import functools
import os
import re
from collections.abc import Collection, Iterable
from dataclasses import replace

from lighthouse.common.formats import FormatError
from lighthouse.common.messages import Head
from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.config.urls import without_password
from torchft_plus.core.manager.job.folders.history import Checkpoint, History
from torchft_plus.core.manager.job.folders.history_file import read_history
from torchft_plus.core.manager.job.folders.replacing import FileSet, Replacement
from torchft_plus.core.manager.job.saves.storage import MARKER, LocalStorage, open_storage
from torchft_plus.scripting.checkpoints.files import Contents, write_file

_STEP = re.compile(r"step-(0|[1-9][0-9]*)-(0|[1-9][0-9]*)")
_RANK = re.compile(r"rank-[0-9]+\.safetensors")
_PREVIOUS = f"{OWN_FOLDER}-previous-"


class RankFolder:
    """One rank's view of a path or URL. All methods raise ``OSError`` if the storage fails.

    Raises:
        SettingsError: see ``open_storage``.
    """

    def __init__(self, location: str | os.PathLike[str], rank: int) -> None:
        self.storage, self.root = open_storage(location)
        self.name = without_password(os.fspath(location))
        self._file = f"rank-{rank}.safetensors"

    def subfolder(self, name: str) -> RankFolder:
        """Return this rank's view of a folder within this one."""
        inner = copy.copy(self)
        inner.root = f"{self.root}/{name}"
        inner.name = f"{self.name.rstrip('/')}/{name}"
        return inner

    @property
    def previous(self) -> RankFolder:
        """This rank's view of the previous files in the same folder."""
        view = copy.copy(self)
        view._file = _PREVIOUS + self._file
        return view

    def path(self, head: Head) -> str:
        """Return this rank's file for ``head``."""
        return f"{self._folder(head)}/{self._file}"

    def looks_named(self) -> bool:
        """Return whether the location's name alone shows that it is one checkpoint. Does not touch the storage."""
        last = self.root.rpartition("/")[2]
        return bool(_STEP.fullmatch(last)) or last.endswith(".safetensors")

    def named_file(self) -> str | None:
        """Return this rank's file if the location is one checkpoint instead of a folder of them. It may be missing."""
        parent, _, last = self.root.rpartition("/")
        if _RANK.fullmatch(last):
            return f"{parent}/{self._file}"
        names = self.storage.names(self.root)
        if any(map(_STEP.fullmatch, names)):
            return None
        if _STEP.fullmatch(last) or any(_RANK.match(name.removeprefix(_PREVIOUS)) for name in names):
            return f"{self.root}/{self._file}"
        if not names and (last.endswith(".safetensors") or self.storage.is_file(self.root)):
            return self.root
        return None

    def listing(self) -> dict[Head, list[str]]:
        """Return the names of the files of each checkpoint, complete or not."""
        matches = filter(None, map(_STEP.fullmatch, self.storage.names(self.root)))
        heads = [Head(int(match[1]), int(match[2])) for match in matches]
        return {head: self.names(head) for head in heads}

    def history(self) -> History:
        """Return the folder's record of discarded checkpoints. Only rank 0 is sure to see it."""
        try:
            return read_history(self.storage, self.root)
        except FormatError as error:  # The ranks fail together only on an OSError.
            raise OSError(str(error)) from error

    def discarded(self, heads: Collection[Head]) -> list[Head]:
        """Return those of ``heads`` that a run has left behind by going back. See ``history``."""
        discarded = self.history().discarded if heads else {}
        return [head for head in heads if checkpoint_of(head) in discarded]

    def names(self, head: Head) -> list[str]:
        """Return the names of the files of one checkpoint."""
        return self.storage.names(self._folder(head))

    def is_committed(self, names: list[str]) -> bool:
        """Return whether this rank's file is committed, given the ``names`` in its checkpoint."""
        return self.storage.is_committed(self._file, names)

    def has_file(self, names: list[str]) -> bool:
        """Like ``is_committed``, but a file without a marker counts too."""
        return self._file in names

    def committed(self, listing: dict[Head, list[str]]) -> list[Head]:
        """Return the heads for which this rank's file is committed."""
        return [head for head, names in listing.items() if self.is_committed(names)]

    def present(self, listing: dict[Head, list[str]]) -> list[Head]:
        """Like ``committed``, but include files without a marker, as in a copy of a disk's folder."""
        return [head for head, names in listing.items() if self.has_file(names)]

    def stage(self, contents: Contents) -> str:
        """Write this rank's file without committing it. See ``Storage.stage``."""
        return self.storage.stage(self.path(contents.manifest.head), functools.partial(write_file, contents))

    def places(self, head: Head) -> Replacement:
        """Return where this rank's file of ``head`` and its previous one lie."""
        if isinstance(self.storage, LocalStorage):
            usual = FileSet(self._folder(head), self._file)
        else:
            usual = FileSet(self._folder(head), self._file + MARKER, re.compile(re.escape(self._file)))
        return Replacement(self.storage, usual, replace(usual, prefix=_PREVIOUS))

    def remove(self, head: Head, names: Iterable[str], by: str = "") -> None:
        """Remove this rank's files among the ``names`` of a checkpoint, the marker first. See ``Storage.remove``."""
        own = [name for name in names if name.removeprefix(_PREVIOUS).startswith(self._file)]
        self.storage.remove(
            self._folder(head), sorted(own, key=lambda name: not name.endswith(MARKER)), by=by
        )

    def _folder(self, head: Head) -> str:
        return f"{self.root}/step-{head.step}-{head.quorum_id}"


def checkpoint_of(head: Head) -> Checkpoint:
    """Return the name of a checkpoint in the folder's history."""
    return Checkpoint(head.step, str(head.quorum_id))


def head_in(first_file: str) -> Head | None:
    """Return the commit of rank 0's file, or None unless that is committed."""
    storage, path = open_storage(first_file)
    parent, _, name = path.rpartition("/")
    match = _STEP.fullmatch(parent.rpartition("/")[2])
    if match is None:
        return None
    names = storage.names(parent)
    if storage.is_committed(name, names) or storage.is_committed(_PREVIOUS + name, names):
        return Head(int(match[1]), int(match[2]))
    return None


def previous_file(path: str) -> str:
    """Return the previous file that belongs to ``path``."""
    parent, _, name = path.rpartition("/")
    return f"{parent}/{_PREVIOUS}{name}"


def first_file_beside(path: str) -> str:
    """Return the file of rank 0 in the checkpoint of another rank's file."""
    parent, _, name = path.rpartition("/")
    first = f"{parent}/rank-0.safetensors"
    return previous_file(first) if name.startswith(_PREVIOUS) else first
