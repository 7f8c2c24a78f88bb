"""The launcher's gRPC server for agents. It runs on its own thread, and requires the run's token and certificates."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextlib
import os
import queue
import threading
import weakref

import grpc
import grpc.aio
from google.protobuf.message import DecodeError

from lighthouse.common.addresses import join_address, parse_address
from lighthouse.common.security import HANDSHAKE_DEADLINE_S, Security
from lighthouse.rpc import SERVER_OPTIONS, server_credentials
from lighthouse.server.guard import Context, TokenGuard
from torchft_plus.core.config import ConfigError
from torchft_plus.core.launch import deadlines
from torchft_plus.core.launch.host.uplink import SERVICE
from torchft_plus.pb import host_pb2 as pb


class Stream:
    """The stream of one agent. Its methods are thread-safe."""

    def __init__(self) -> None:
        self.outbox: asyncio.Queue[bytes | None] = asyncio.Queue()
        self._loop = asyncio.get_running_loop()

    def send(self, order: pb.HostOrder) -> None:
        """Send an order. It is lost if the stream breaks."""
        self._put(order.SerializeToString())

    def end(self) -> None:
        """End the stream after the orders that are already queued."""
        self._put(None)

    def _put(self, data: bytes | None) -> None:
        with contextlib.suppress(RuntimeError):  # The server has ended.
            self._loop.call_soon_threadsafe(self.outbox.put_nowait, data)


class AgentServer:
    """Listens from its creation until ``close``.

    Args:
        bind: "host:port"; port 0 chooses one.
        security: the credentials that agents must present.

    Raises:
        ConfigError: the address cannot be listened on.
    """

    def __init__(self, bind: str, security: Security) -> None:
        self.descriptor = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        """Readable when ``take`` has reports to return."""
        # The launcher still polls the descriptor after ``close``.
        weakref.finalize(self, os.close, self.descriptor).atexit = False
        self._received: queue.SimpleQueue[tuple[Stream, pb.HostReport | None]] = queue.SimpleQueue()
        self._stop: concurrent.futures.Future[None] = concurrent.futures.Future()
        port: concurrent.futures.Future[int] = concurrent.futures.Future()
        self._thread = threading.Thread(
            target=lambda: asyncio.run(self._serve(bind, security, port)), name="agent-server", daemon=True
        )
        self._thread.start()
        try:
            self.port = port.result(deadlines.LISTEN_S)
        except RuntimeError as error:
            raise ConfigError(
                f"launch.bind is {bind!r}, but the launcher cannot listen there: choose another address."
            ) from error

    def take(self) -> list[tuple[Stream, pb.HostReport | None]]:
        """Return the reports since the last call, in order. None marks the end of a stream."""
        with contextlib.suppress(BlockingIOError):
            os.eventfd_read(self.descriptor)
        return [self._received.get() for _ in range(self._received.qsize())]

    def close(self) -> None:
        """End all streams, and the thread."""
        if not self._stop.done():
            self._stop.set_result(None)
            self._thread.join(deadlines.CLEAN_UP_S)

    async def _serve(self, bind: str, security: Security, port: concurrent.futures.Future[int]) -> None:
        guard = TokenGuard(security, SERVICE)
        idle = ("grpc.max_connection_idle_ms", round(1000 * HANDSHAKE_DEADLINE_S))
        server = grpc.aio.server(options=[*SERVER_OPTIONS, idle])
        handlers = {
            "Challenge": grpc.unary_unary_rpc_method_handler(guard.challenge),
            "Attend": grpc.stream_stream_rpc_method_handler(guard.protect(self._attend)),
        }
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(SERVICE, handlers),))
        place = join_address(*parse_address(bind))
        try:
            if security.tls is None:
                number = server.add_insecure_port(place)
            else:
                number = server.add_secure_port(place, server_credentials(security.tls))
        except RuntimeError as error:
            port.set_exception(error)
            return
        await server.start()
        port.set_result(number)
        await asyncio.wrap_future(self._stop)
        grace_s = deadlines.CLEAN_UP_S / 5
        await server.stop(grace_s)
        # The calls that were still open are ending now. gRPC prints a traceback for each that asyncio.run cancels.
        if calls := asyncio.all_tasks() - {asyncio.current_task()}:
            await asyncio.wait(calls, timeout=grace_s)

    async def _attend(self, _requests: object, context: Context) -> None:
        stream = Stream()
        reader = asyncio.create_task(self._read(stream, context))
        try:
            while (data := await stream.outbox.get()) is not None:
                await context.write(data)
        finally:
            reader.cancel()
            self._put(stream, None)

    async def _read(self, stream: Stream, context: Context) -> None:
        with contextlib.suppress(DecodeError, grpc.aio.BaseError):
            while isinstance(data := await context.read(), bytes):
                self._put(stream, pb.HostReport.FromString(data))
        stream.end()

    def _put(self, stream: Stream, report: pb.HostReport | None) -> None:
        self._received.put((stream, report))
        os.eventfd_write(self.descriptor, 1)
