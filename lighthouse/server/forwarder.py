"""Forwards TCP connections without reading them, so TLS and the token are checked at the other end."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import threading
from collections.abc import Mapping
from functools import partial

from lighthouse.common.addresses import open_listener, parse_address
from lighthouse.common.deadlines import HOLDER_ANSWER_S
from lighthouse.common.unauthenticated import descriptor_limit

_CHUNK_BYTES = 1 << 16


class Forwarder:
    """Runs on a thread of its own until ``close``. Call its methods from one other thread."""

    def __init__(self) -> None:
        self._loop = asyncio.new_event_loop()
        self._servers: list[asyncio.Server] = []
        self._connections: set[asyncio.Task[None]] = set()
        self._thread = threading.Thread(target=self._loop.run_forever, name="forwarder", daemon=True)
        self._thread.start()

    def listen(self, routes: Mapping[str, str]) -> None:
        """Listen on each key, and forward to its value. Without routes, only the existing connections continue.

        Raises:
            OSError: An address cannot be bound. The routes before it work.
        """
        asyncio.run_coroutine_threadsafe(self._listen(routes), self._loop).result()

    def close(self) -> None:
        """Free the ports, and end all connections."""
        asyncio.run_coroutine_threadsafe(self._close(), self._loop).result()
        self._loop.call_soon_threadsafe(self._loop.stop)
        self._thread.join()
        self._loop.close()

    async def _listen(self, routes: Mapping[str, str]) -> None:
        while self._servers:
            self._servers.pop().close()
        for bind, target in routes.items():
            accept = partial(self._accept, parse_address(target), set())
            listener = open_listener(bind)
            self._servers.append(await asyncio.start_server(accept, sock=listener, backlog=socket.SOMAXCONN))

    async def _close(self) -> None:
        await self._listen({})
        # The other tasks are connections that are still being accepted.
        while tasks := asyncio.all_tasks() - {asyncio.current_task()}:
            for task in self._connections:
                task.cancel()
            await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        await asyncio.sleep(0)  # A transport closes its socket in the loop's next round.

    def _accept(
        self,
        target: tuple[str, int],
        of_port: set[asyncio.Task[None]],
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        host, port = writer.get_extra_info("sockname")[:2]
        is_loop = (host.removeprefix("::ffff:"), port) == target
        # Each connection takes two descriptors. A flood on one port leaves enough for the other, and for the store.
        is_full = len(of_port) >= descriptor_limit() // 8
        if is_loop or is_full:
            writer.transport.abort()
            return
        task = asyncio.create_task(_forward(reader, writer, target))
        for tasks in (self._connections, of_port):
            tasks.add(task)
            task.add_done_callback(tasks.discard)
        task.add_done_callback(lambda _: writer.transport.abort())


async def _forward(
    reader: asyncio.StreamReader, writer: asyncio.StreamWriter, target: tuple[str, int]
) -> None:
    """Return when the target has closed the connection, or either side has broken it."""
    with contextlib.suppress(OSError):
        # asyncio sets this only on the sockets that it has created.
        writer.get_extra_info("socket").setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        async with asyncio.timeout(HOLDER_ANSWER_S):
            target_reader, target_writer = await asyncio.open_connection(*target)
        upward = asyncio.create_task(_copy(reader, target_writer))
        try:
            await _copy(target_reader, writer)
        finally:
            upward.cancel()
            target_writer.transport.abort()


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    # Without a buffer, everything has reached the kernel when this returns.
    writer.transport.set_write_buffer_limits(0)
    try:
        while data := await reader.read(_CHUNK_BYTES):
            writer.write(data)
            await writer.drain()
        writer.write_eof()
    except OSError:
        writer.transport.abort()
