"""Forwards a child's output to its log. Writing there directly, a ``print`` to a full disk would crash the trainer."""

from __future__ import annotations

import os
import select
import threading
from pathlib import Path

from lighthouse.common.log_file import QueuedLog
from lighthouse.common.spool import Spool

_TAIL_BYTES = 1 << 15
_PIPE_BYTES = 1 << 16
_LOOK_MS = 1_000
_spool = Spool("output writer", 64 << 20)
"""One for all children, since a process and its successor write to the same log."""


class Output:
    """Copies from a pipe to a rotating log on a separate thread, and keeps the last lines in memory.

    Neither the child nor a caller ever waits for the disk.

    Args:
        pipe: the descriptor of the reading end. This object takes ownership of it.
        path: the log.
        limit_bytes: see ``LogFile``.
    """

    def __init__(self, pipe: int, path: Path, limit_bytes: int) -> None:
        os.set_blocking(pipe, False)
        self._pipe = pipe
        self._limit_bytes = limit_bytes
        self._lock = threading.RLock()
        self._file = QueuedLog(path, limit_bytes, _spool)
        self._file.append(b"")
        self._tail = b""
        self.read_bytes = 0
        """The size of all output so far."""
        self._open = True
        threading.Thread(target=self._run, name=f"output of {path.name}", daemon=True).start()

    def move_to(self, path: Path, heading: str) -> None:
        """Write ``heading`` and all further output to the log ``path``."""
        with self._lock:
            self._file.close()
            self._file = QueuedLog(path, self._limit_bytes, _spool)
            self._file.append(heading.encode())

    def add(self, text: str) -> None:
        """Append text to the log that is not the child's output, and does not count among its last lines."""
        with self._lock:
            self._copy()
            if self._open:
                self._file.append(text.encode(errors="replace"))

    def last_lines(self, count: int) -> list[str]:
        """Return the last ``count`` lines that the child has written."""
        with self._lock:
            self._copy()
            text = self._tail.decode("utf-8", errors="replace")
        return [line for line in text.splitlines() if line.strip()][-count:]

    def close(self) -> None:
        """Take the last output of a child that has exited. The thread ends within a second, even if others hold the pipe."""
        with self._lock:
            self._copy()
            self._open = False
            self._file.close()

    def _run(self) -> None:
        poller = select.poll()
        poller.register(self._pipe, select.POLLIN)
        while self._open:
            poller.poll(_LOOK_MS)
            self._copy()
        os.close(self._pipe)

    def _copy(self) -> None:
        with self._lock:
            try:
                data = os.read(self._pipe, _PIPE_BYTES) if self._open else b""
            except BlockingIOError:
                return
            if not data:
                self._open = False
                return
            self.read_bytes += len(data)
            self._tail = (self._tail + data)[-_TAIL_BYTES:]
            self._file.append(data)
