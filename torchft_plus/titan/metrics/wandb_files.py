"""The files of an offline run of Weights & Biases, of which each writer leaves one.

``wandb sync`` joins them in the order of their starts. It does not drop a step that it already has, but gives it the next
free number, which also moves the following ones. So a file must begin exactly where the one before it ends.
"""

from __future__ import annotations

import contextlib
import glob
import importlib
import os
import struct
import zlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from lighthouse.common import strict_paths
from lighthouse.common.ownership import move, shorten_own

# wandb uses LevelDB's log format: a record is cut into chunks, and no chunk crosses the border of a block.
_FILE_HEADER = b":W&B\xe1\xbe\x00"
_BLOCK_BYTES = 32768
_CHUNK_HEADER = struct.Struct("<IHB")
_WHOLE = 1
_FIRST = 2
_MIDDLE = 3
_LAST = 4


class WriterFiles:
    """One writer's entry in the list of a run's writers. An entry is a numbered file with the path of wandb's file.

    Creating this object adds the entry, which tells the previous writer to stop.

    Args:
        folder: The folder in which wandb makes one for each writer. All groups share it.
        run_id: The id of the run in W&B.
    """

    def __init__(self, folder: Path, run_id: str) -> None:
        self._folder = folder
        self._run_id = run_id
        self._entries = folder / f"writers-{run_id}"
        self._entries.mkdir(parents=True, exist_ok=True)
        numbers = [int(name) for name in os.listdir(self._entries) if name.isdecimal()]
        self._number = max(numbers, default=-1) + 1
        self._entry(self._number).touch(exist_ok=False)
        self._read_bytes: dict[Path, int] = {}
        """How much of each earlier file this writer continues."""

    def set_file(self, file: str) -> None:
        """Name this writer's file, before its first row."""
        self._entry(self._number).write_text("/".join(Path(file).parts[-2:]))

    def continue_earlier_files(self) -> int | None:
        """Return the first step that follows the earlier writers' rows, or None if their files cannot be read."""
        if not self._number:
            return None
        try:
            for number in reversed(range(self._number)):
                if (step := self._continue_file_of(number)) is not None:
                    return step + 1
        except (FileNotFoundError, ValueError):
            return None
        return 0

    def _continue_file_of(self, number: int) -> int | None:
        """Return the last step of an earlier writer, if it has one.

        ``wandb sync`` uploads nothing at all if one of the files lacks its start, so such a file is set aside.
        """
        if not (name := self._entry(number).read_text()):
            self._set_unnamed_files_aside()
            return None
        file = self._folder / name
        end = _end_of(file)
        if end.has_start:
            self._read_bytes[file] = end.offset
        else:
            self._entry(number).write_text("")
            _set_aside(file)
        return end.step

    def _set_unnamed_files_aside(self) -> None:
        """Set aside the files of writers that died while wandb started."""
        files = set(strict_paths.glob(self._folder, f"offline-run-*/run-{glob.escape(self._run_id)}.wandb"))
        # A successor's file may have no name yet either, but its entry is older than that file.
        if self.is_replaced:
            return
        named = {self._folder / self._entry(number).read_text() for number in range(self._number + 1)}
        for file in files - named:
            _set_aside(file)

    @property
    def is_replaced(self) -> bool:
        """Whether another writer has followed this one."""
        return strict_paths.exists(self._entry(self._number + 1))

    def drop_late_rows(self) -> None:
        """Cut off what has reached the earlier files since they were read, because this writer has those rows too.

        wandb writes from a process of its own, which may outlive its group or wake from a freeze.
        """
        for file, size in self._read_bytes.items():
            shorten_own(file, size, within=self._folder)

    def _entry(self, number: int) -> Path:
        return self._entries / str(number)


def _set_aside(file: Path) -> None:
    """Hide a file from ``wandb sync``. It is kept, because a newer wandb may write it in a way that we misread."""
    with contextlib.suppress(FileNotFoundError):
        move(file, file.with_suffix(".unusable"))


class _End(NamedTuple):
    offset: int
    """Where the last complete record ends."""
    step: int | None
    """That of the last row, if there is one."""
    has_start: bool
    """Whether the file has the record that begins a run."""


def _end_of(path: Path) -> _End:
    """Read a file's last blocks, as far back as its last row.

    Raises:
        ValueError: The file has another format.
    """
    parse = importlib.import_module("wandb.proto.wandb_internal_pb2").Record.FromString
    with path.open("rb") as file:
        header = file.read(len(_FILE_HEADER))
        # A host that crashes may leave zeros.
        if not _FILE_HEADER.startswith(header.rstrip(b"\0")):
            raise ValueError(f"{path} has an unknown format")
        last_block = os.fstat(file.fileno()).st_size // _BLOCK_BYTES
        blocks = 1
        while True:
            start = max(0, last_block - blocks) * _BLOCK_BYTES or len(header)
            file.seek(start)
            records = list(_records_in(file.read(), start))
            offset = records[-1][0] if records else start
            has_start = False
            for _, data in reversed(records):
                if (record := parse(data)).HasField("history"):
                    return _End(offset, record.history.step.num, has_start=True)
                has_start |= record.HasField("run")
            if blocks >= last_block:
                return _End(offset, None, has_start)
            blocks *= 2


def _records_in(data: bytes, start: int) -> Iterator[tuple[int, bytes]]:
    """Yield the end and the content of each complete record in ``data``, which is from the offset ``start`` of a file."""
    record: bytes | None = None
    index = 0
    while index + _CHUNK_HEADER.size <= len(data):
        left_in_block = _BLOCK_BYTES - (start + index) % _BLOCK_BYTES
        if left_in_block < _CHUNK_HEADER.size:
            index += left_in_block
            continue
        checksum, size, kind = _CHUNK_HEADER.unpack_from(data, index)
        chunk = data[index + _CHUNK_HEADER.size : index + _CHUNK_HEADER.size + size]
        if checksum != zlib.crc32(bytes([kind]) + chunk):
            record = None
            index += left_in_block
            continue
        index += _CHUNK_HEADER.size + size
        if kind in (_WHOLE, _FIRST):
            record = chunk
        elif kind in (_MIDDLE, _LAST) and record is not None:
            record += chunk
        if kind in (_WHOLE, _LAST) and record is not None:
            yield start + index, record
            record = None
