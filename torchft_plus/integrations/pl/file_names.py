"""Gives checkpoints the names that they have in the stock job, which adds ``-v1`` to a name that is taken.

Each group chooses the name for itself, perhaps after the writer has created the file, and steps are repeated after a total
loss. So each checkpoint has a stamp, which tells such a file from one that the stock job would have found.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
import uuid
import zipfile
from collections.abc import Callable, Iterable
from concurrent.futures import Future
from dataclasses import dataclass
from typing import Any

from lighthouse.common import strict_paths
from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.saves.backlog import ends_within, start_reading
from torchft_plus.core.manager.job.saves.storage import Storage, storage_at
from torchft_plus.core.manager.job.saves.storage_errors import is_unknown
from torchft_plus.core.process import deadlines
from torchft_plus.core.process.launch_id import launch_id

STAMP_KEY = "launch_stamp"
_STAMP = re.compile(rb"<launch (\w+), step (\d+), quorum (\d+), saver (\d+)(, last)?>")
_MOST_PICKLED_BYTES = 1 << 28


@dataclass(frozen=True, slots=True)
class Stamp:
    """Says which save has written a checkpoint."""

    launch: str
    head: Head
    saver: int
    """The index of its ``ModelCheckpoint``."""
    is_last: bool
    """It is the file of ``save_last``, which each save replaces."""

    def text(self) -> str:
        """Return the form that is stored."""
        place = f"launch {self.launch}, step {self.head.step}, quorum {self.head.quorum_id}"
        return f"<{place}, saver {self.saver}{', last' if self.is_last else ''}>"

    @staticmethod
    def find(data: bytes) -> Stamp | None:
        """Return the last stamp in ``data``."""
        if not (found := _STAMP.findall(data)):
            return None
        launch, step, quorum_id, saver, last = found[-1]
        return Stamp(launch.decode(), Head(int(step), int(quorum_id)), int(saver), bool(last))


class FileNames:
    """One process's view of the names that are taken."""

    def __init__(self) -> None:
        self.launch = launch_id() or uuid.uuid4().hex
        self._resumed_launch = ""
        self._at_start: Future[set[str]] | None = None
        """The paths that existed when training began."""
        self._reading: Future[bool] | None = None

    def resumes(self, stamp: str) -> None:
        """Treat the files of the launch that has written this stamp as this job's."""
        if found := Stamp.find(stamp.encode()):
            self._resumed_launch = found.launch

    def training_begins(self, folders: Iterable[str]) -> None:
        """List the savers' folders in the background."""

        def list_all() -> set[str]:
            return {
                f"{root}/{name}" for storage, root in map(storage_at, folders) for name in storage.names(root)
            }

        self._at_start = start_reading(list_all)

    def is_taken(self, url: str, saver: int, head: Head, has_stamps: bool) -> bool:
        """Return whether the save of ``saver`` at ``head`` must not use this name.

        If the storage does not answer, or ``has_stamps`` is False because a plugin has its own format, the names that
        existed at the start are taken.
        """
        storage, path = storage_at(url)

        def read() -> bool:
            if not (storage.is_file(path) or storage.is_dir(path)):
                return False
            if (stamp := _stamp_in(storage, path)) is None:
                return has_stamps or self._existed(path)
            return not self._is_replaced(stamp, saver, head, is_link=strict_paths.is_symlink(url))

        if self._reading is None or self._reading.done():
            self._reading = start_reading(read)
            if ends_within(self._reading, deadlines.LISTING_S) and self._reading.exception() is None:
                return self._reading.result()
        return self._existed(path)

    def _is_replaced(self, stamp: Stamp, saver: int, head: Head, is_link: bool) -> bool:
        if stamp.saver != saver:
            return False
        if stamp.launch in (self.launch, self._resumed_launch):
            return stamp.is_last or is_link or stamp.head.step >= head.step
        # Without a launcher, the groups of a job have different ids.
        return not launch_id() and stamp.head.order == head.order

    def _existed(self, path: str) -> bool:
        listing = self._at_start
        return listing is not None and listing.done() and not listing.exception() and path in listing.result()


@functools.cache
def leave_names_to_strategy(saver_class: Any) -> None:
    """Make ``ModelCheckpoint`` ask our strategy whether a name is taken. Other strategies are not affected."""
    stock: Callable[..., bool] = saver_class.file_exists

    @functools.wraps(stock)
    def file_exists(saver: Any, filepath: Any, trainer: Any) -> bool:
        is_taken = getattr(trainer.strategy, "_is_name_taken", None)
        if is_taken is None or saver not in trainer.callbacks:
            return stock(saver, filepath, trainer)
        return is_taken(saver, os.fspath(filepath))

    saver_class.file_exists = file_exists


def step_in(location: str) -> int | None:
    """Return the step of a damaged checkpoint, if its stamp has survived. That lies near the start of the file."""
    with contextlib.suppress(OSError):
        storage, path = storage_at(location)
        data = storage.read_record(f"{path}/meta.pt" if storage.is_dir(path) else path, _MOST_PICKLED_BYTES)
        if stamp := Stamp.find(data or b""):
            return stamp.head.step
    return None


def _stamp_in(storage: Storage, path: str) -> Stamp | None:
    """Find the stamp without unpickling the file, which may be anybody's."""
    if storage.is_dir(path):  # A sharded checkpoint.
        path += "/meta.pt"
        if not storage.is_file(path):
            return None
    with contextlib.suppress(PermissionError), storage.opened(path) as file:
        try:
            with zipfile.ZipFile(file) as archive:
                name = next(name for name in archive.namelist() if name.endswith("/data.pkl"))
                with archive.open(name) as pickled:
                    return Stamp.find(pickled.read(_MOST_PICKLED_BYTES))
        except (zipfile.BadZipFile, StopIteration) as error:
            if is_unknown(error):  # zipfile takes a read error for a bad file.
                raise
    return None
