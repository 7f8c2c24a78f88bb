"""Forwards a child's output to its log. Writing there directly, a ``print`` to a full disk would crash the trainer."""

from __future__ import annotations

import contextlib
import logging
import os
import select
import sys
import threading
from collections.abc import Generator
from pathlib import Path

from lighthouse.common.io_queue import IoQueue
from lighthouse.common.log_file import QueuedLog
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.host.output_copy import CopyHandler, Lines, OutputCopy

_TAIL_BYTES = 1 << 15
_PIPE_BYTES = 1 << 16
_LOOK_MS = 1_000
_io_queue = IoQueue("output writer", 64 << 20)
"""One for all children, since a process and its successor write to the same log."""
_copies: list[OutputCopy] = []
"""The copy to this process's standard output, within ``copying_to_stdout``."""


@contextlib.contextmanager
def copying_to_stdout() -> Generator[None]:
    """Copy all logs to the standard output, with their names. This process's own messages go there too."""
    if sys.stdout is None:  # It was closed at the start, so its descriptor may belong to another file.
        yield
        return
    copy = OutputCopy(sys.stdout.fileno())
    handler = CopyHandler(copy)
    root = logging.getLogger()
    earlier_handlers = root.handlers
    handler.setFormatter(earlier_handlers[0].formatter if earlier_handlers else None)
    root.handlers = [handler]
    _copies.append(copy)
    try:
        yield
    finally:
        _copies.remove(copy)
        root.handlers = earlier_handlers
        copy.close(deadlines.CLEAN_UP_S)


def write_note(path: Path, limit_bytes: int, text: str) -> None:
    """Append a line to the log of a process that could not be started. Never blocks."""
    log = _Log(path, limit_bytes)
    log.append(f"{text}\n".encode(errors="replace"))
    log.close()


class _Log:
    """A log file and its copy. Not thread-safe."""

    def __init__(self, path: Path, limit_bytes: int) -> None:
        self._file = QueuedLog(path, limit_bytes, _io_queue)
        self._lines = Lines(path.stem)

    def append(self, data: bytes) -> None:
        self._file.append(data)
        for copy in _copies:
            copy.put(self._lines.feed(data))

    def finish_line(self) -> None:
        for copy in _copies:
            copy.put(self._lines.finish())

    def close(self) -> None:
        self.finish_line()
        self._file.close()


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
        self._file = _Log(path, limit_bytes)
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
            self._file = _Log(path, self._limit_bytes)
            self._file.append(heading.encode())

    def add(self, text: str) -> None:
        """Append text to the log that is not the child's output, and does not count among its last lines."""
        with self._lock:
            self._copy()
            if self._open:
                self._file.finish_line()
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
                self._file.finish_line()
                return
            self.read_bytes += len(data)
            self._tail = (self._tail + data)[-_TAIL_BYTES:]
            self._file.append(data)
