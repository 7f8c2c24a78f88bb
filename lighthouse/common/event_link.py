"""A process's socket to the launcher or host agent that started it, which takes its events and writes them to the logs.

What the kernel has accepted survives a kill of this process, and no disk is involved. Each line is the name of a log, a NUL
byte and an event.

The reader queues up to 256 MiB. A kill loses no event, unless the reader has paused until the socket was full.
"""

from __future__ import annotations

import contextlib
import functools
import os
import socket
import struct
import threading
from collections.abc import Callable, Mapping
from pathlib import Path

from lighthouse.common.io_queue import IoQueue

VARIABLE = "TORCHFT_PLUS_EVENT_LINK"
"""Set by the launcher: the socket's name in the abstract namespace, a colon, and the folder whose logs it takes."""
_BUFFER_BYTES = 4 << 20


class EventLink:
    """Sends lines without blocking. If the reader pauses until the socket is full, they are queued."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._lock = threading.RLock()
        self._io_queue = IoQueue("event sender")

    def send(self, log: str, line: bytes, otherwise: Callable[[bytes], object], always: bool) -> bool:
        """Send a line, or pass it to ``otherwise`` if the reader has gone. The rest is as for ``IoQueue.submit``."""
        data = os.fsencode(log) + b"\0" + line
        with self._lock:
            if self._io_queue.is_idle:
                with contextlib.suppress(OSError):
                    data = data[self._connection.send(data, socket.MSG_DONTWAIT | socket.MSG_NOSIGNAL) :]
            if not data:
                return True
            is_queued = self._io_queue.submit(
                lambda: self._send_rest(data, line, otherwise), 2 * len(line), always=always
            )
        self._io_queue.wait_briefly()
        return is_queued

    def _send_rest(self, data: bytes, line: bytes, otherwise: Callable[[bytes], object]) -> None:
        try:
            self._connection.sendall(data, socket.MSG_NOSIGNAL)
        except OSError:
            otherwise(line)


def route_of(path: Path, environment: Mapping[str, str]) -> tuple[str, str] | None:
    """Return the name of the socket that takes the log ``path``, if there is one, and the name of the log."""
    name, _, folder = environment.get(VARIABLE, "").partition(":")
    if not (name and path.suffix == ".jsonl" and path.is_relative_to(folder)):
        return None
    return name, str(path.relative_to(folder).with_suffix(""))


@functools.cache
def link_to(name: str) -> EventLink | None:
    """Return this process's link to a socket, or None if that is out of reach, as it may be from a container."""
    with contextlib.suppress(OSError), contextlib.ExitStack() as cleanup:
        connection = cleanup.enter_context(socket.socket(socket.AF_UNIX))
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _BUFFER_BYTES)
        connection.setblocking(False)
        connection.connect(f"\0{name}")
        connection.setblocking(True)
        if is_same_user(connection):
            cleanup.pop_all()
            return EventLink(connection)
    return None


def is_same_user(connection: socket.socket) -> bool:
    """Return whether the other end belongs to this user. An abstract socket has no permissions."""
    _, uid, _ = struct.unpack("iII", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return uid == os.geteuid()


os.register_at_fork(after_in_child=link_to.cache_clear)
