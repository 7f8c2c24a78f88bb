"""A size-limited log file that never raises, even on a full disk."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from lighthouse.common import ownership, strict_paths
from lighthouse.common.buckets import BucketLog, is_on_bucket
from lighthouse.common.io_queue import IoQueue

LIMIT_VARIABLE = "TORCHFT_PLUS_LOG_FILE_BYTES"
DEFAULT_LIMIT_BYTES = 64 << 20


def limit_of(environment: Mapping[str, str]) -> int:
    """The size in bytes at which logs of a process with this environment are rotated."""
    text = environment.get(LIMIT_VARIABLE, "")
    return int(text) if text.isdecimal() else DEFAULT_LIMIT_BYTES


class LogFile:
    """Appends to ``path``, and rotates it to ``path.1`` at ``limit_bytes``. Not thread-safe.

    ``logging``'s rotating handler is unsuitable: on a full disk it keeps failed writes in its buffer, and splits
    lines.

    If an earlier writer was killed in the middle of a line, this one begins on a new line.
    """

    def __init__(self, path: Path, limit_bytes: int) -> None:
        self.path = path
        self.error = ""
        """The reason for the most recent failed write."""
        self._limit_bytes = limit_bytes
        self._descriptor: int | None = None
        self.size_bytes = 0
        self._torn = False
        """Whether this writer's last write was cut short."""
        self._separator = b"\n" if _ends_within_line(path) else b""
        """What must precede this writer's first byte. Empty once something has been written."""
        self.append(b"")

    def append(self, data: bytes) -> bool:
        """Write ``data``. Return False if it was not written completely."""
        data = b" [torn]\n" + data if self._torn else self._separator + data
        try:
            if self.size_bytes and self.size_bytes + len(data) > self._limit_bytes:
                self.close()
                with contextlib.suppress(FileNotFoundError):
                    ownership.put_in_place(self.path, f"{self.path}.1", within=self.path.parent)
            if self._descriptor is None:
                self.path.parent.mkdir(parents=True, exist_ok=True)
                self._descriptor = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o640)
                self.size_bytes = os.fstat(self._descriptor).st_size
            written = os.write(self._descriptor, data)
        except OSError as error:
            self.error = error.strerror or str(error)
            self.close()  # A stale descriptor stays so when the mount is back.
            return False
        if written:
            with contextlib.suppress(OSError):  # The position includes what other processes have appended.
                self.size_bytes = os.lseek(self._descriptor, 0, os.SEEK_CUR)
        self._torn = written < len(data)
        self._separator = b""
        self.error = "No space left on device" if self._torn else self.error
        return not self._torn

    def close(self) -> None:
        """Closes the file and ignores errors of the disk. A later ``append`` opens it again."""
        descriptor = self._descriptor
        self._descriptor = None
        if descriptor is not None:
            with contextlib.suppress(OSError):
                os.close(descriptor)


@dataclass(frozen=True, slots=True)
class Gap:
    """Data that is missing from a log."""

    lines: int = 0
    size_bytes: int = 0
    reason: str = ""

    @classmethod
    def of(cls, data: bytes, reason: str) -> Gap:
        """Return the gap that the loss of ``data`` leaves."""
        return cls(data.count(b"\n"), len(data), reason)

    def __add__(self, later: Gap) -> Gap:
        return Gap(self.lines + later.lines, self.size_bytes + later.size_bytes, later.reason or self.reason)


class QueuedLog:
    """A ``LogFile`` that only the thread of ``io_queue`` touches, from the first ``append`` on. Not thread-safe.

    Data that finds no room in the queue or on the disk is counted, and a line in its place says so.
    """

    def __init__(self, path: Path, limit_bytes: int, io_queue: IoQueue) -> None:
        self.path = path
        self._limit_bytes = limit_bytes
        self._io_queue = io_queue
        self._is_used = False
        self._unqueued = Gap()
        # These two belong to the I/O queue's thread.
        self._file: LogFile | BucketLog | None = None
        self._unwritten = Gap()

    def append(self, data: bytes) -> None:
        """Queue ``data``."""
        self._is_used = True
        if self._io_queue.submit(partial(self._write, self._unqueued, data), len(data)):
            self._unqueued = Gap()
        else:
            self._unqueued += Gap.of(data, "the disk did not keep up")

    def close(self) -> None:
        """Close the file after what is queued. A later ``append`` opens it again."""
        if self._is_used:
            self._io_queue.submit(partial(self._close, self._unqueued), always=True)
            self._is_used, self._unqueued = False, Gap()

    def _describe(self, gap: Gap) -> bytes:
        return f"--- {gap.size_bytes} bytes were dropped: {gap.reason}\n".encode()

    def _on_gap(self, gap: Gap) -> None:
        """Called when a gap begins. Like the next two methods, it runs on the I/O queue's thread."""

    def _on_gap_closed(self, description: bytes) -> None:
        """Called when the line about a gap has been written."""

    def _on_size(self, size_bytes: int) -> None:
        """Called with the file's size after each write."""

    def _write(self, before: Gap, data: bytes) -> None:
        if self._file is None:
            kind = BucketLog if is_on_bucket(self.path.parent) else LogFile
            self._file = kind(self.path, self._limit_bytes)
        file = self._file
        self._widen_gap(before)
        if self._unwritten.size_bytes and file.append(description := self._describe(self._unwritten)):
            self._unwritten = Gap()
            self._on_gap_closed(description)
        if data and (self._unwritten.size_bytes or not file.append(data)):
            self._widen_gap(Gap.of(data, file.error))
        self._on_size(file.size_bytes)

    def _widen_gap(self, more: Gap) -> None:
        if more.size_bytes:
            if not self._unwritten.size_bytes:
                self._on_gap(more)
            self._unwritten += more

    def _close(self, before: Gap) -> None:
        self._write(before, b"")
        if self._file is not None:
            self._file.close()


def _ends_within_line(path: Path) -> bool:
    """SIGKILL can cut even a single ``write`` short, at a page boundary."""
    try:
        if not strict_paths.is_file(path):  # Opening a named pipe would block.
            return False
        with path.open("rb") as file:
            file.seek(-1, os.SEEK_END)  # Fails if the file is empty.
            return file.read(1) != b"\n"
    except OSError:
        return False
