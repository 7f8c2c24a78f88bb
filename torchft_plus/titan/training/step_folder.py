"""The layout of torchtitan's folder of ``step-N`` checkpoints, as rank 0 of a group sees it.

torchtitan writes a checkpoint in place. One that is to be replaced is set aside in ``.torchft_plus/aside/step-N``.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Collection
from dataclasses import dataclass

from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.manager.job.folders.history import Checkpoint, History, outdated
from torchft_plus.core.manager.job.folders.history_file import read_history
from torchft_plus.core.manager.job.folders.replacing import FileSet, Replacement
from torchft_plus.core.manager.job.saves.storage import storage_at
from torchft_plus.titan.training.port import CheckpointPort

ASIDE = f"{OWN_FOLDER}/aside"
_MARK = ".metadata"
"""A checkpoint in torch's format is complete once it has this file."""
_EXTRA = f"{OWN_FOLDER}-extra"
"""An empty file in a checkpoint that an operator has asked for."""
_STAMPED_BYTES = 4096
"""The end of that file has a random id of the save."""
_TORCH_FILE = re.compile(r"\.metadata\..*|.*\.distcp(\..*)?")
"""The other files of that format. Any others are the user's, or an export."""


@dataclass(frozen=True, slots=True)
class Steps:
    """The steps of the complete checkpoints, newest first."""

    current: list[int]
    discarded: list[int]
    aside: list[int]
    """Those of both lists that exist only in ``ASIDE``."""

    def is_superseded(self, step: int, saving: int, keep: int) -> bool:
        """Return whether ``keep_latest_k`` has no place for the checkpoint of ``step`` once that of ``saving`` exists."""
        if step in self.discarded or keep <= 0:
            return False
        # That save may still fail, so it never displaces the last complete checkpoint.
        older = [other for other in self.current if other < saving]
        return len(older) >= max(1, keep - 1) and bool(outdated([step], older, saving, max(1, keep - 1)))


class StepFolder:
    """The methods raise ``OSError`` if the storage fails. Any thread may call them."""

    def __init__(self, port: CheckpointPort) -> None:
        self._port = port
        self.storage, self.root = storage_at(port.folder)

    def steps(self, known: Collection[int] = ()) -> Steps:
        """List the folder. Raises FormatError if its history cannot be understood. For ``known``, see ``complete_steps``."""
        places = {step: self.places(step) for step in self.aside_steps()}
        moved = [step for step, one in places.items() if one.has(one.aside) and not one.has(one.usual)]
        in_place = self._port.complete_steps(set(known).difference(moved))
        aside = [step for step in moved if step not in in_place]  # Another format may have replaced torch's.
        history = read_history(self.storage, self.root)
        steps = sorted([*in_place, *aside], reverse=True)
        discarded = [
            step for step in steps if step in history.steps and self._checkpoint(step) in history.discarded
        ]
        return Steps([step for step in steps if step not in discarded], discarded, aside)

    def mark_extra(self, step: int) -> None:
        """Record that the complete checkpoint of ``step`` takes the place of no regular one."""
        self.storage.write_record(f"{self.root}/step-{step}/{_EXTRA}", b"")

    def is_extra(self, step: int) -> bool:
        """See ``mark_extra``."""
        return self.storage.is_file(f"{self.root}/step-{step}/{_EXTRA}")

    def history_after(self, base: int, steps: Steps) -> History | None:
        """Return the history once a run has trained on from the checkpoint of ``base``, or None if that changes nothing."""
        if base not in steps.discarded and all(step <= base for step in steps.current):
            return None
        found = [self._checkpoint(step) for step in (*steps.current, *steps.discarded)]
        return read_history(self.storage, self.root).continued_from(self._checkpoint(base), found)

    def places(self, step: int) -> Replacement:
        """Return where the checkpoint of ``step`` may lie."""
        usual = FileSet(f"{self.root}/step-{step}", _MARK, _TORCH_FILE)
        aside = FileSet(f"{self.root}/{ASIDE}/step-{step}", _MARK, _TORCH_FILE)
        return Replacement(self.storage, usual, aside, self._stamp)

    def aside_steps(self) -> list[int]:
        """Return the steps that have a folder in ``ASIDE``, complete or not."""
        names = self.storage.names(f"{self.root}/{ASIDE}")
        return [int(match[1]) for name in names if (match := re.fullmatch(r"step-([0-9]+)", name))]

    def remove_empty_aside(self, step: int) -> None:
        """Remove the folders that ``step`` has needed in ``ASIDE``, as far as they are empty."""
        for folder in (f"{ASIDE}/step-{step}", ASIDE, OWN_FOLDER):
            self.storage.remove(f"{self.root}/{folder}", [])

    def _checkpoint(self, step: int) -> Checkpoint:
        places = self.places(step)
        files = next(filter(places.has, (places.usual, places.aside)), None)
        return Checkpoint(step, "" if files is None else self._stamp(files))

    def _stamp(self, files: FileSet) -> str:
        """Identify a complete checkpoint by its contents, so that the stamp survives a copy of the folder."""
        with self.storage.opened(files.path(_MARK)) as file:
            file.seek(max(0, file.seek(0, os.SEEK_END) - _STAMPED_BYTES))
            return hashlib.sha256(file.read()).hexdigest()[:16]
