"""Receives the events of a host's processes, which are their only channel to the launcher, and writes them to the logs."""

from __future__ import annotations

import contextlib
import os
import select
import socket
import time
import uuid
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from lighthouse.common import buckets, event_link
from lighthouse.common.deadlines import LOG_CLOSE_S, LOGS_AT_EXIT_S
from lighthouse.common.events import EventLog, event_line
from lighthouse.common.io_queue import IoQueue, flush_all
from lighthouse.common.log_file import Gap, QueuedLog, limit_of
from lighthouse.history.event import Event, parse_event, source_of
from torchft_plus.core.launch.events.foreign_logs import ForeignLogs
from torchft_plus.core.launch.events.line_buffer import LineBuffer

SEARCH_EVERY_S = 1.0
SILENT_FOLDER_S = 10.0
"""The wait for a single write, before the user is told that the folder does not answer."""
_QUEUE_BYTES = 256 << 20
_BLOCK_BYTES = 1 << 16
_MOST_BLOCKS = 256
"""More than a socket holds. It only stops a sender that is faster than this reader."""


@dataclass(slots=True)
class _Sender:
    connection: socket.socket
    buffer: LineBuffer = field(default_factory=LineBuffer)
    logs: set[str] = field(default_factory=set[str])


class EventFollower:
    """The other end of ``event_link``. Only the constructor and ``close`` wait for the disk, for a limited time.

    Args:
        folder: the folder of the logs. What they already hold is not read.
        environment: this process's environment.
        has_ranks: whether ranks log into this folder. Some of them may need ``ForeignLogs``.
    """

    def __init__(
        self, folder: Path, environment: Mapping[str, str] = os.environ, has_ranks: bool = True
    ) -> None:
        self._folder = folder
        self._limit_bytes = limit_of(environment)
        name = f"torchft-plus-events-{uuid.uuid4().hex}"
        self.environment = {**environment, event_link.VARIABLE: f"{name}:{folder}"}
        """The environment for child processes, with which their events come here."""
        self._listener = socket.socket(socket.AF_UNIX)
        self._listener.bind(f"\0{name}")
        self._listener.listen(socket.SOMAXCONN)
        self._listener.setblocking(False)
        self._senders: list[_Sender] = []
        self._own_logs: set[str] = set()
        self._own_lines: deque[tuple[str, bytes]] = deque()
        self._io_queue = IoQueue("event writer", _QUEUE_BYTES)
        self._files: dict[str, _File] = {}
        self._with_gaps: set[Path] = set()
        """The logs that cannot be written at present. It belongs to the thread that writes them."""
        self._foreign = ForeignLogs(folder)
        self._search_at_s = 0.0 if has_ranks else float("inf")
        self._is_silent = False
        """Whether the user has been told of the write that hangs."""
        self._io_queue.submit(self._prepare_folder)
        self._io_queue.flush(LOG_CLOSE_S)

    def open_log(self, log: str, process: str) -> EventLog:
        """Return a log for this process's own events. The next ``read`` includes them."""
        events = EventLog(None, process)
        file = self._file(log)

        def take(line: bytes) -> None:
            self._own_lines.append((log, line.rstrip()))
            file.append(line)
            self._io_queue.wait_briefly()

        self._own_logs.add(log)
        events.share = take
        return events

    def read(self) -> list[Event]:
        """Return the new events of all logs, oldest first."""
        events = (parse_event(*source_of(log), line) for log, line in self.read_lines())
        return sorted((event for event in events if event is not None), key=lambda event: event.time)

    def read_lines(self) -> list[tuple[str, bytes]]:
        """Return the new lines, each with the name of its log. Logs in subfolders are only written."""
        self._accept()
        self._watch_folder()
        received = [line for sender in self._readable() for line in self._receive(sender)]
        linked = self._own_logs.union((log for log, _ in received), *(one.logs for one in self._senders))
        lines = self._foreign.read_lines(linked)
        if time.monotonic() >= self._search_at_s and self._io_queue.is_idle:
            self._search_at_s = time.monotonic() + SEARCH_EVERY_S
            self._io_queue.submit(partial(self._foreign.search, linked))
        for log, line in received:
            self.write(log, line + b"\n")
        own = [self._own_lines.popleft() for _ in range(len(self._own_lines))]
        return [(log, line) for log, line in lines + own + received if "/" not in log]

    def write(self, log: str, line: bytes) -> None:
        """Append a line to a log. ``read`` does not return it."""
        self._file(log).append(line)

    def after_writes(self, callback: Callable[[], None]) -> None:
        """Call back on another thread when the lines so far have been written, unless the queue is full."""
        self._io_queue.submit(callback)

    def after_uploads(self, callback: Callable[[], None]) -> None:
        """Like ``after_writes``, but on a bucket also wait until the lines are uploaded. The callback must not block."""
        self.after_writes(partial(buckets.after_uploads, callback))

    def close(self) -> None:
        """Take the last lines, and wait until all of this process's logs are written."""
        self.read_lines()
        self._listener.close()
        while self._senders:
            self._senders.pop().connection.close()
        self._foreign.close()
        for file in self._files.values():
            file.close()
        flush_all(LOGS_AT_EXIT_S)

    def _prepare_folder(self) -> None:
        with contextlib.suppress(OSError):  # The first line that cannot be written reports it.
            self._folder.mkdir(mode=0o750, parents=True, exist_ok=True)
        self._foreign.skip_present()

    def _watch_folder(self) -> None:
        was_silent = self._is_silent
        self._is_silent = self._io_queue.running_s > SILENT_FOLDER_S
        if self._is_silent and not was_silent:
            for log in self._own_logs:
                line = _warning(log, self._folder, f"it has not answered for {SILENT_FOLDER_S:g} s")
                self._own_lines.append((log, line.rstrip()))
                self.write(log, line)

    def _file(self, log: str) -> _File:
        if log not in self._files:
            self._files[log] = _File(
                self._folder / f"{log}.jsonl",
                self._limit_bytes,
                self._io_queue,
                lambda line: self._own_lines.append((log, line.rstrip())),
                partial(self._foreign.note_own_write, log),
                self._with_gaps,
            )
        return self._files[log]

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            for _ in range(socket.SOMAXCONN):
                connection, _ = self._listener.accept()
                if event_link.is_same_user(connection):
                    connection.setblocking(False)
                    self._senders.append(_Sender(connection))
                else:
                    connection.close()

    def _readable(self) -> list[_Sender]:
        """Oldest first, so that a process's last lines precede those of its successor."""
        poller = select.poll()
        for sender in self._senders:
            poller.register(sender.connection, select.POLLIN)
        ready = dict(poller.poll(0))
        return [sender for sender in self._senders if sender.connection.fileno() in ready]

    def _receive(self, sender: _Sender) -> list[tuple[str, bytes]]:
        blocks: list[bytes] = []
        with contextlib.suppress(OSError):
            for _ in range(_MOST_BLOCKS):
                blocks.append(sender.connection.recv(_BLOCK_BYTES))
                if not blocks[-1]:
                    self._senders.remove(sender)
                    sender.connection.close()
                    break
        whole = sender.buffer.add(b"".join(blocks)).split(b"\n")[:-1]
        parts = (line.partition(b"\0") for line in whole)
        lines = [(os.fsdecode(log), line) for log, _, line in parts if line and _is_within_folder(log)]
        sender.logs.update(log for log, _ in lines)
        return lines


def _is_within_folder(log: bytes) -> bool:
    return {b"", b".."}.isdisjoint(log.split(b"/"))


def _warning(log: str, folder: Path, reason: str) -> bytes:
    text = f"logs could not be written to {folder} on {socket.gethostname()}: {reason}"
    return event_line(log, "warning", text=text)


class _File(QueuedLog):
    """A log whose lines the launcher has seen, even if they cannot be written."""

    def __init__(
        self,
        path: Path,
        limit_bytes: int,
        io_queue: IoQueue,
        report: Callable[[bytes], None],
        note_size: Callable[[int], None],
        with_gaps: set[Path],
    ) -> None:
        super().__init__(path, limit_bytes, io_queue)
        self._report = report
        self._note_size = note_size
        self._with_gaps = with_gaps

    def _describe(self, gap: Gap) -> bytes:
        return event_line(self.path.stem, "dropped", lines=gap.lines, unseen=0)

    def _on_gap(self, gap: Gap) -> None:
        if not self._with_gaps:  # One warning stands for all logs in the folder.
            self._report(_warning(self.path.stem, self.path.parent, gap.reason))
        self._with_gaps.add(self.path)

    def _on_gap_closed(self, description: bytes) -> None:
        self._with_gaps.discard(self.path)
        self._report(description)

    def _on_size(self, size_bytes: int) -> None:
        self._note_size(size_bytes)
