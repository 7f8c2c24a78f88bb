"""Simulated dashboard viewers: each reads and discards the stream that a browser reads."""

from __future__ import annotations

import contextlib
import socket
import threading
from collections.abc import Iterator


@contextlib.contextmanager
def watching(port: int, count: int) -> Iterator[list[int]]:
    """Watch the dashboard on this local port. Yields the bytes that each watcher has read so far."""
    read = [0] * count

    def drain(number: int, connection: socket.socket) -> None:
        while block := connection.recv(1 << 20):
            assert read[number] or block.startswith(b"HTTP/1.1 200"), block[:200]
            read[number] += len(block)

    with contextlib.ExitStack() as stack:
        for number in range(count):
            connection = stack.enter_context(socket.create_connection(("127.0.0.1", port), 60))
            connection.sendall(b"GET /api/events HTTP/1.1\r\nHost: localhost\r\n\r\n")
            thread = threading.Thread(target=drain, args=(number, connection))
            thread.start()
            stack.callback(thread.join, 10)
            stack.callback(connection.shutdown, socket.SHUT_RDWR)
        yield read
