"""torchtitan's folder of ``step-N`` checkpoints, as rank 0 of a group sees it: its history, and what may be removed.

torchtitan writes a checkpoint in place. So a complete one that is to be replaced first moves to ``.torchft_plus/aside``,
and counts as the checkpoint of its step until the new one is complete.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import re
import threading
from dataclasses import dataclass

from fsspec.core import url_to_fs

from lighthouse.common.formats import FormatError
from lighthouse.common.ownership import OWN_FOLDER
from torchft_plus.core.config.urls import local_path
from torchft_plus.core.manager.job.folders.history import Checkpoint, History
from torchft_plus.core.manager.job.folders.history_file import read_history, write_history
from torchft_plus.core.manager.job.saves.storage import LocalStorage, RemoteStorage, Storage
from torchft_plus.titan.training.port import CheckpointPort

ASIDE = f"{OWN_FOLDER}/aside"
_MARK = ".metadata"
"""A checkpoint in torch's format is complete once it has this file."""
_STAMPED_BYTES = 4096
"""The end of that file has a random id of the save."""
_TORCH_FILE = re.compile(r"\.metadata(\..*)?|.*\.distcp(\..*)?")


@dataclass(frozen=True, slots=True)
class Steps:
    """The steps of the complete checkpoints, newest first."""

    current: list[int]
    discarded: list[int]
    aside: list[int]
    """Those of both lists that exist only in ``ASIDE``."""


class StepFolder:
    """Unless they say otherwise, the methods raise ``OSError`` if the storage fails. Any thread may call them."""

    def __init__(self, port: CheckpointPort) -> None:
        self._port = port
        self.storage, self.root = _open(port.folder)
        self._lock = threading.RLock()
        """Held while files are changed. A save in the background ends on a thread of its own."""

    # --- the history ---

    def steps(self) -> Steps:
        """List the folder. Raises FormatError if its history cannot be understood."""
        in_place = self._port.complete_steps()
        aside = [step for step in self._aside_steps() if step not in in_place and self._is_aside(step)]
        history = read_history(self.storage, self.root)
        steps = sorted([*in_place, *aside], reverse=True)
        discarded = [
            step for step in steps if step in history.steps and self._checkpoint(step) in history.discarded
        ]
        return Steps([step for step in steps if step not in discarded], discarded, aside)

    def history_after(self, base: int, steps: Steps) -> History | None:
        """Return the history once a run has trained on from the checkpoint of ``base``, or None if that changes nothing."""
        if base not in steps.discarded and all(step <= base for step in steps.current):
            return None
        found = [self._checkpoint(step) for step in (*steps.current, *steps.discarded)]
        return read_history(self.storage, self.root).continued_from(self._checkpoint(base), found)

    def store(self, history: History) -> None:
        """Replace the folder's history."""
        write_history(self.storage, self.root, history)

    def is_superseded(self, step: int, saving: int, steps: Steps) -> bool:
        """Return whether ``keep_latest_k`` has no place for the checkpoint of ``step`` once that of ``saving`` exists."""
        if step in steps.discarded or self._port.keep <= 0:
            return False
        return sum(step < other < saving for other in steps.current) >= max(1, self._port.keep - 1)

    def _checkpoint(self, step: int) -> Checkpoint:
        """Identify a step's checkpoint by a stamp of its contents, which survives a copy of the folder."""
        for folder in (self._place(step), self._aside(step)):
            if self.storage.is_file(f"{folder}/{_MARK}"):
                with self.storage.opened(f"{folder}/{_MARK}") as file:
                    file.seek(max(0, file.seek(0, os.SEEK_END) - _STAMPED_BYTES))
                    return Checkpoint(step, hashlib.sha256(file.read()).hexdigest()[:16])
        return Checkpoint(step, "")

    # --- replacing a checkpoint ---

    def has_torch_checkpoint(self, step: int) -> bool:
        """Return whether a save of ``step`` would replace a complete checkpoint, in its place or aside."""
        return self._is_in_place(step) or self._is_aside(step)

    def set_aside(self, step: int) -> None:
        """Make room for a save of ``step``. At every moment the checkpoint is complete in one of its two places."""
        with self._lock:
            if self._is_in_place(step):
                self._remove(self._aside(step))
                self._duplicate(self._place(step), self._aside(step))
            # The files may share their data with those aside, so they must not be opened for writing.
            self._remove(self._place(step), by=f"{self._aside(step)}/{_MARK}")

    def settle(self, step: int) -> None:
        """Call when a save that followed ``set_aside`` has ended. Unless it has replaced the checkpoint, put that back."""
        with self._lock:
            if not self._is_in_place(step) and self._is_aside(step):
                self._remove(self._place(step), by=f"{self._aside(step)}/{_MARK}")
                self._duplicate(self._aside(step), self._place(step))
            self._remove(self._aside(step))

    def tidy(self, saved: int) -> None:
        """Call when a save is complete. Remove what dead writers have left aside, once it is replaced. Never raises."""
        with self._lock, contextlib.suppress(OSError, FormatError):
            # Only torch's format has an id. In another, the new checkpoint would pass for the discarded one.
            unstamped = Checkpoint(saved, "")
            if unstamped in (history := read_history(self.storage, self.root)).discarded:
                self.store(history.with_new(unstamped))
            for step in self._aside_steps():
                is_needed = self._is_aside(step) and not self._is_in_place(step)
                if not is_needed or self.is_superseded(step, saved, self.steps()):
                    self._remove(self._aside(step))

    def _duplicate(self, source: str, target: str) -> None:
        for name in reversed(self._torch_files(source)):
            self.storage.duplicate(f"{source}/{name}", f"{target}/{name}")

    def _remove(self, folder: str, by: str = "") -> None:
        """Remove torch's files. Any others are the user's, or an export."""
        self.storage.remove(folder, self._torch_files(folder), keeps_folder=bool(by), by=by)
        if not by:
            for parent in (ASIDE, OWN_FOLDER):
                self.storage.remove(f"{self.root}/{parent}", [])

    def _torch_files(self, folder: str) -> list[str]:
        """Return their names, the mark first."""
        names = filter(_TORCH_FILE.fullmatch, self.storage.names(folder))
        return sorted(names, key=lambda name: (name != _MARK, name))

    def _aside_steps(self) -> list[int]:
        names = self.storage.names(f"{self.root}/{ASIDE}")
        return [int(match[1]) for name in names if (match := re.fullmatch(r"step-([0-9]+)", name))]

    def _is_in_place(self, step: int) -> bool:
        return self.storage.is_file(f"{self._place(step)}/{_MARK}")

    def _is_aside(self, step: int) -> bool:
        return self.storage.is_file(f"{self._aside(step)}/{_MARK}")

    def _place(self, step: int) -> str:
        return f"{self.root}/step-{step}"

    def _aside(self, step: int) -> str:
        return f"{self.root}/{ASIDE}/step-{step}"


def _open(folder: str) -> tuple[Storage, str]:
    if (path := local_path(folder)) is not None:
        return LocalStorage(), os.path.abspath(path)
    files, path = url_to_fs(folder)
    return RemoteStorage(files), path.rstrip("/")
