"""The event log: one JSON object a line, written by every process, read by the launcher, tests and people.

A process logs when ``TORCHFT_PLUS_EVENTS`` names a folder; the file is ``{replica_id}.{group_rank}.jsonl``
(the Lighthouse: ``lighthouse.jsonl``). Every line has ``time`` (Unix seconds, float), ``kind``, ``process``
and ``log_format``; the rest depends on the kind (``event_schema``).

The emitting thread never touches the file. A process that our launcher started sends its lines there (``event_link``), so the
launcher's decisions and verdict do not depend on the disk. Any other process writes them on a separate thread.

Ranks also send their events to the Lighthouse about five times a second, with or without a log file, and so does the
launcher. These feed monitoring, but never affect quorum decisions or block training. While the Lighthouse is down,
each group's leader buffers 2,000 events. Older ones are dropped and counted as unseen.
"""

from __future__ import annotations

import json
import logging
import os
import threading
import weakref
from collections.abc import Callable, Mapping
from pathlib import Path
from time import time
from typing import Any

from lighthouse.common.deadlines import LOG_CLOSE_S
from lighthouse.common.event_link import link_to, route_of
from lighthouse.common.event_schema import FORMAT, FORMAT_FIELD
from lighthouse.common.io_queue import IoQueue
from lighthouse.common.log_file import Gap, QueuedLog, limit_of
from lighthouse.common.queued_logging import is_vital

logger = logging.getLogger(__name__)

ENVIRONMENT_VARIABLE = "TORCHFT_PLUS_EVENTS"
_encode = json.JSONEncoder(default=str).encode
_io_queue = IoQueue("event writer")
_logs: weakref.WeakSet[EventLog] = weakref.WeakSet()


def event_line(process: str, kind: str, /, **fields: Any) -> bytes:
    """Serialize an event that happens now."""
    event = {"time": time(), "kind": kind, "process": process, FORMAT_FIELD: FORMAT, **fields}
    return _encode(event).encode() + b"\n"


class EventLog:
    """Appends events to a file, or discards them if there is no path. Never raises, and never blocks on the disk."""

    def __init__(self, path: Path | None, process: str, environment: Mapping[str, str] = os.environ) -> None:
        self._process = process
        self._lock = threading.RLock()
        self._sink = None if path is None else _Sink(path, process, environment)
        self.share: Callable[[bytes], None] | None = None
        """Also receives each line, on the emitting thread. Must not block."""
        _logs.add(self)

    @classmethod
    def from_environment(cls, name: str, process: str) -> EventLog:
        """Log into ``$TORCHFT_PLUS_EVENTS/{name}.jsonl``, or nowhere if the variable is unset."""
        events = cls(None, process)
        events.open_from_environment(name)
        return events

    def open_from_environment(self, name: str) -> None:
        """Start writing to the file that ``from_environment`` would use."""
        if folder := os.environ.get(ENVIRONMENT_VARIABLE):
            self._sink = _Sink(Path(folder) / f"{name}.jsonl", self._process, os.environ)

    def divert(self, name: str, share: Callable[[bytes], None] | None = None) -> None:
        """Continue in the file for another name and with another ``share``. No event of another thread is lost."""
        with self._lock:
            if self._sink is not None:
                self._sink.close()
            self.open_from_environment(name)
            self.share = share

    def emit(self, kind: str, **fields: Any) -> None:
        """Write one event. ``fields`` are plain JSON values."""
        if self._sink is None and self.share is None:
            return
        with self._lock:
            line = event_line(self._process, kind, **fields)
            if self._sink is not None:
                self._sink.put(line)
            if self.share is not None:
                self.share(line)
        _io_queue.wait_briefly()

    def close(self) -> None:
        """Close the file; later events are dropped. Waits a few seconds for queued ones, except on a vital thread."""
        with self._lock:
            sink = self._sink
            self._sink = None
            self.share = None
        if sink is not None:
            sink.close()
            _io_queue.flush(0.0 if is_vital() else LOG_CLOSE_S)


class _Sink:
    """Takes the lines of one log to the launcher if there is one, and otherwise to the file."""

    def __init__(self, path: Path, process: str, environment: Mapping[str, str]) -> None:
        self._process = process
        self._route = route_of(path, environment)
        self._file = _OwnFile(path, limit_of(environment), process)
        self._unsent = 0
        if self._route is None:
            self._file.append(b"")
            _io_queue.wait_briefly()

    def put(self, line: bytes) -> None:
        self._report_unsent()
        if self._unsent or not self._send(line):
            self._unsent += 1

    def close(self) -> None:
        self._report_unsent(always=True)
        self._file.close()

    def _report_unsent(self, always: bool = False) -> None:
        if self._unsent and self._send(_dropped(self._process, self._unsent), always):
            self._unsent = 0

    def _send(self, line: bytes, always: bool = False) -> bool:
        if self._route is not None:
            socket_name, log = self._route
            if (link := link_to(socket_name)) is not None:
                return link.send(log, line, self._file.append, always)
        self._file.append(line)
        return True


class _OwnFile(QueuedLog):
    def __init__(self, path: Path, limit_bytes: int, process: str) -> None:
        super().__init__(path, limit_bytes, _io_queue)
        self._process = process

    def _describe(self, gap: Gap) -> bytes:
        return _dropped(self._process, gap.lines)

    def _on_gap(self, gap: Gap) -> None:
        logger.warning("%s cannot be written (%s): its lines are dropped and counted", self.path, gap.reason)


def _dropped(process: str, count: int) -> bytes:
    return event_line(process, "dropped", lines=count, unseen=count)


def _forked() -> None:
    """Another thread may have held a lock at the fork."""
    for log in _logs:
        log._lock = threading.RLock()  # pyright: ignore[reportPrivateUsage]


os.register_at_fork(after_in_child=_forked)
