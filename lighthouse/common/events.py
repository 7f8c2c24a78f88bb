"""The event log: one JSON object a line, written by every process, read by the launcher, tests and people.

A process writes when ``TORCHFT_PLUS_EVENTS`` names a folder; the file is ``{replica_id}.{group_rank}.jsonl``
(the Lighthouse: ``lighthouse.jsonl``). Every line has ``time`` (Unix seconds, float), ``kind``, ``process``
and ``log_format``; the rest depends on the kind (``event_schema``). Lines are appended and flushed whole, so
that a reader may follow the file of a process that was killed.

A line that cannot be written is counted, and sent to the folder's ``overflow`` pipe if a launcher is reading it. The
launcher's decisions and verdict therefore do not depend on the disk.
"""

from __future__ import annotations

import json
import logging
import os
import select
import threading
from collections.abc import Callable, Mapping
from pathlib import Path
from time import time
from typing import Any

from lighthouse.common.event_schema import FORMAT, FORMAT_FIELD
from lighthouse.common.log_file import LogFile, limit_of

logger = logging.getLogger(__name__)

ENVIRONMENT_VARIABLE = "TORCHFT_PLUS_EVENTS"
OVERFLOW = "overflow"
_encode = json.JSONEncoder(default=str).encode


class EventLog:
    """Appends events to a file, or discards them if there is no path. Never raises."""

    def __init__(self, path: Path | None, process: str, environment: Mapping[str, str] = os.environ) -> None:
        self._process = process
        self._lock = threading.Lock()
        self._file = None if path is None else LogFile(path, limit_of(environment))
        self._dropped = self._unseen = 0
        """The lines dropped since the last successful write, and how many of those did not reach a launcher."""
        self.share: Callable[[bytes], None] | None = None
        """Also receives each line, on the emitting thread. Must not block."""

    @classmethod
    def from_environment(cls, name: str, process: str) -> EventLog:
        """Log into ``$TORCHFT_PLUS_EVENTS/{name}.jsonl``, or nowhere if the variable is unset."""
        events = cls(None, process)
        events.open_from_environment(name)
        return events

    def open_from_environment(self, name: str) -> None:
        """Start writing to the file that ``from_environment`` would use."""
        if folder := os.environ.get(ENVIRONMENT_VARIABLE):
            self._file = LogFile(Path(folder) / f"{name}.jsonl", limit_of(os.environ))

    def divert(self, name: str, share: Callable[[bytes], None] | None = None) -> None:
        """Continue in the file for another name and with another ``share``. No event of another thread is lost."""
        with self._lock:
            if self._file is not None:
                self._file.close()
            self.open_from_environment(name)
            self.share = share

    def emit(self, kind: str, **fields: Any) -> None:
        """Write one event. ``fields`` are plain JSON values."""
        if self._file is None and self.share is None:
            return
        with self._lock:
            self._write(line := self._line(kind, **fields))
            if self.share is not None:
                self.share(line)

    def close(self) -> None:
        """Close the file; later events are dropped."""
        with self._lock:
            self.share = None
            if self._file is not None:
                self._file.close()
                self._file = None

    def _line(self, kind: str, **fields: Any) -> bytes:
        event = {"time": time(), "kind": kind, "process": self._process, FORMAT_FIELD: FORMAT, **fields}
        return _encode(event).encode() + b"\n"

    def _write(self, line: bytes) -> None:
        file = self._file
        if file is None:
            return
        if self._dropped and file.append(self._line("dropped", lines=self._dropped, unseen=self._unseen)):
            self._dropped = self._unseen = 0
        if self._dropped or not file.append(line):
            if not self._dropped:
                logger.warning(
                    "%s cannot be written (%s): its lines are dropped and counted", file.path, file.error
                )
                _overflow(file.path, self._line("warning", text=f"logs could not be written: {file.error}"))
            self._dropped += 1
            self._unseen += not _overflow(file.path, line)


def _overflow(path: Path, line: bytes) -> bool:
    """Send a log line to the launcher atomically and without blocking. Return False on failure."""
    data = f"{path.name} ".encode() + line
    try:
        descriptor = os.open(path.with_name(OVERFLOW), os.O_WRONLY | os.O_NONBLOCK)
        try:
            return len(data) <= select.PIPE_BUF and os.write(descriptor, data) > 0
        finally:
            os.close(descriptor)
    except OSError:
        return False
