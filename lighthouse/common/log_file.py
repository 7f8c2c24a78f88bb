"""A size-limited log file that never raises, even on a full disk."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Mapping
from pathlib import Path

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
        self._size_bytes = 0
        self._torn = False
        """Whether this writer's last write was cut short."""
        self._separator = b"\n" if _ends_within_line(path) else b""
        """What must precede this writer's first byte. Empty once something has been written."""
        self.append(b"")

    def append(self, data: bytes) -> bool:
        """Write ``data``. Return False if it was not written completely."""
        data = b" [torn]\n" + data if self._torn else self._separator + data
        try:
            if self._size_bytes and self._size_bytes + len(data) > self._limit_bytes:
                self.close()
                with contextlib.suppress(FileNotFoundError):
                    self.path.replace(f"{self.path}.1")
            if self._descriptor is None:
                self.path.parent.mkdir(parents=True, exist_ok=True)
                self._descriptor = os.open(self.path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, 0o640)
                self._size_bytes = os.fstat(self._descriptor).st_size
            written = os.write(self._descriptor, data)
        except OSError as error:
            self.error = error.strerror or str(error)
            return False
        self._size_bytes += written
        self._torn, self._separator = written < len(data), b""
        self.error = "No space left on device" if self._torn else self.error
        return not self._torn

    def close(self) -> None:
        """Closes the file and ignores errors of the disk. A later ``append`` opens it again."""
        descriptor, self._descriptor = self._descriptor, None
        if descriptor is not None:
            with contextlib.suppress(OSError):
                os.close(descriptor)


def _ends_within_line(path: Path) -> bool:
    """SIGKILL can cut even a single ``write`` short, at a page boundary."""
    try:
        if not path.is_file():  # Opening a named pipe would block.
            return False
        with path.open("rb") as file:
            file.seek(-1, os.SEEK_END)  # Fails if the file is empty.
            return file.read(1) != b"\n"
    except OSError:
        return False
