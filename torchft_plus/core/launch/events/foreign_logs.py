"""Follows the event logs of ranks that write the files themselves, because they cannot use the follower's socket.

These are ranks of another user, or in a container with a network of its own. The caller waits for the reading,
unless the storage hangs, since a rank's last events must be known when its exit is judged.
"""

from __future__ import annotations

import contextlib
import os
from collections import deque
from collections.abc import Collection, Iterator
from concurrent.futures import Future
from pathlib import Path

from lighthouse.common import strict_paths
from lighthouse.common.background_calls import ends_within, start_reading
from torchft_plus.core.launch.events.line_buffer import LineBuffer

_BLOCK_BYTES = 1 << 16
_READ_S = 2.0
"""The wait for the new lines of these logs."""


class ForeignLogs:
    """Finds and reads what other processes append to the logs in ``folder`` from now on.

    ``skip_present``, ``search`` and ``note_own_write`` belong to the thread that writes the logs, and the other
    methods to the reader.
    """

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._known_bytes: dict[str, int] = {}
        self._reported: set[str] = set()
        self._found: deque[tuple[str, int]] = deque()
        self._tails: dict[str, _Tail] = {}
        self._reading: Future[list[tuple[str, bytes]]] | None = None
        """A call of ``_read`` whose result has not been returned. Its thread has the tails meanwhile."""

    def skip_present(self) -> None:
        """Pass over what the logs hold now."""
        self._known_bytes = self._sizes(())

    def note_own_write(self, log: str, size_bytes: int) -> None:
        """Record the size of a log that this process has just written."""
        self._known_bytes[log] = size_bytes
        self._reported.discard(log)

    def search(self, linked: Collection[str]) -> None:
        """Look for logs that have grown, apart from those whose writers are connected."""
        for log, size_bytes in self._sizes({*linked, *self._reported}).items():
            if size_bytes > (known_bytes := self._known_bytes.get(log, 0)):
                self._reported.add(log)
                self._found.append((log, known_bytes))

    def read_lines(self, linked: Collection[str]) -> list[tuple[str, bytes]]:
        """Return the new lines, and stop following the ``linked`` logs. Touches no file if none was found."""
        if self._reading is None and (self._found or self._tails):
            self._reading = start_reading(lambda: self._read(linked))
            ends_within(self._reading, _READ_S)
        if self._reading is None or not self._reading.done():
            return []
        lines = self._reading.result()
        self._reading = None
        return lines

    def _read(self, linked: Collection[str]) -> list[tuple[str, bytes]]:
        while self._found:
            log, offset = self._found.popleft()
            if log not in linked:
                with contextlib.suppress(OSError):
                    self._tails[log] = _Tail(self._folder / f"{log}.jsonl", offset)
        lines = [(log, line) for log, tail in self._tails.items() for line in tail.read()]
        for log in [log for log in self._tails if log in linked]:
            self._tails.pop(log).close()
        return lines

    def close(self) -> None:
        """Close the files, unless their storage hangs."""
        while self._tails and self._reading is None:
            self._tails.popitem()[1].close()

    def _sizes(self, skipped: Collection[str]) -> dict[str, int]:
        sizes: dict[str, int] = {}
        with contextlib.suppress(OSError):
            for path in self._folder.iterdir():
                if path.suffix == ".jsonl" and path.stem not in skipped and strict_paths.is_file(path):
                    sizes[path.stem] = path.stat().st_size
        return sizes


class _Tail:
    """Reads whole lines from ``offset`` on, across rotations."""

    def __init__(self, path: Path, offset: int) -> None:
        self._path = path
        self._buffer = LineBuffer()
        self._file = path.open("rb", buffering=0)
        self._file.seek(offset)

    def read(self) -> list[bytes]:
        lines: list[bytes] = []
        with contextlib.suppress(OSError):
            is_rotated = not os.path.samestat(os.fstat(self._file.fileno()), self._path.stat())
            lines.extend(self._new_lines())
            if is_rotated:
                old = self._file
                self._file = self._path.open("rb", buffering=0)
                old.close()
                lines.extend(self._new_lines())
        return lines

    def _new_lines(self) -> Iterator[bytes]:
        while block := self._file.read(_BLOCK_BYTES):
            yield from self._buffer.add(block).split(b"\n")[:-1]

    def close(self) -> None:
        with contextlib.suppress(OSError):
            self._file.close()
