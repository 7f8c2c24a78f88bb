"""Copies the logs of a host to its agent's standard output, for a scheduler that collects that, as Kubernetes does."""

from __future__ import annotations

import contextlib
import logging
import os
import re
import select
import threading
from collections import deque

_QUEUE_BYTES = 8 << 20
_LONGEST_LINE_BYTES = 1 << 16
"""Output without a line end is copied in lines of about this size."""
_PIECE_BYTES = 64
"""The memory of a queued piece without its data."""
_LINE_END = re.compile(rb"[\r\n]+")


class Lines:
    """Cuts one process's output into complete lines with a prefix, so that several can share a stream. Pure.

    A carriage return ends a line too, since a progress bar may never write another end.
    """

    def __init__(self, name: str) -> None:
        self._prefix = f"[{name}] ".encode()
        self._rest = b""

    def feed(self, data: bytes) -> bytes:
        """Return the lines that ``data`` completes. Empty ones are left out."""
        lines = _LINE_END.split(data)
        lines[0] = self._rest + lines[0]
        self._rest = lines.pop()
        complete = b"".join(self._prefix + line + b"\n" for line in lines if line)
        return complete + self.finish() if len(self._rest) >= _LONGEST_LINE_BYTES else complete

    def finish(self) -> bytes:
        """Return the unfinished line, if there is one."""
        rest = self._rest
        self._rest = b""
        return self._prefix + rest + b"\n" if rest else b""


class OutputCopy:
    """Writes to a descriptor on its own thread. Thread-safe, and only ``close`` blocks.

    If the reader does not keep up, the oldest lines are dropped, because the newest explain an exit. An ``IoQueue`` would
    drop the newest, and the process would wait for it at its exit.
    """

    def __init__(self, descriptor: int, limit_bytes: int = _QUEUE_BYTES) -> None:
        self._descriptor = descriptor
        self._limit_bytes = limit_bytes
        self._changed = threading.Condition()
        self._pieces: deque[bytes] = deque()
        self._queued_bytes = 0
        self._dropped_lines = 0
        self._is_closed = False
        self._thread = threading.Thread(target=self._run, name="output copy", daemon=True)
        self._thread.start()

    def put(self, lines: bytes) -> None:
        """Queue complete lines."""
        with self._changed:
            if not lines or self._is_closed:
                return
            self._pieces.append(lines)
            self._queued_bytes += len(lines) + _PIECE_BYTES
            while self._queued_bytes > self._limit_bytes and len(self._pieces) > 1:
                self._dropped_lines += self._take().count(b"\n")
            self._changed.notify()

    def close(self, timeout_s: float) -> None:
        """Wait for at most ``timeout_s`` until the queued lines are written. Later ones are ignored."""
        with self._changed:
            self._is_closed = True
            self._changed.notify()
        self._thread.join(timeout_s)

    def _take(self) -> bytes:
        piece = self._pieces.popleft()
        self._queued_bytes -= len(piece) + _PIECE_BYTES
        return piece

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._pieces or self._is_closed)
                if not self._pieces:
                    return
                piece = self._take()
                dropped = self._dropped_lines
                self._dropped_lines = 0
            if dropped:
                piece = (
                    f"--- {dropped} lines were dropped, because this output was blocked\n".encode() + piece
                )
            with contextlib.suppress(OSError):  # The reader has gone, or its disk is full.
                self._write(memoryview(piece))

    def _write(self, data: memoryview) -> None:
        while data:
            try:
                data = data[os.write(self._descriptor, data) :]
            except BlockingIOError:  # Another user of the descriptor has made it non-blocking.
                select.select([], [self._descriptor], [])


class CopyHandler(logging.Handler):
    """Puts the agent's own messages among the copied lines. Two streams could reach a log out of order."""

    def __init__(self, copy: OutputCopy) -> None:
        super().__init__()
        self._copy = copy

    def emit(self, record: logging.LogRecord) -> None:
        self._copy.put(f"{self.format(record)}\n".encode(errors="replace"))
