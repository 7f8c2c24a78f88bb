"""Frames on a TCP connection: a 4-byte big-endian size, then one protobuf message. For asyncio loops."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import ssl
from collections.abc import Callable
from typing import cast

from google.protobuf.message import DecodeError, Message

from lighthouse.common.security import (
    NO_TLS_ALERT,
    SPEAKS_TLS,
    TLS_ALERT,
    TLS_HANDSHAKE,
    describe_tls_error,
    is_mismatch,
)

MAX_FRAME_BYTES = 16 * 1024 * 1024
HEADER_BYTES = 4
MAX_HANDSHAKE_BYTES = 1024
"""The size limit for frames from a peer that has not authenticated yet."""


class PeerRefused(ConnectionError):
    """The token or TLS settings of the two sides do not match, so a retry cannot help."""


_open_descriptors: dict[int, os.stat_result] = {}
"""The socket behind each descriptor. A stopped event loop does not report a close, so a number may have been reused."""


def _close_in_forked_child() -> None:
    """Close the connections in a forked child, such as a data loader worker, or they would hide the parent's death."""
    for descriptor, identity in _open_descriptors.items():
        with contextlib.suppress(OSError), open(os.devnull, "r+b", buffering=0) as nothing:
            if os.path.samestat(os.fstat(descriptor), identity):
                # The number stays taken, because the socket object still owns it.
                os.dup2(nothing.fileno(), descriptor, inheritable=False)
    _open_descriptors.clear()


os.register_at_fork(after_in_child=_close_in_forked_child)


def _limit_silence(sock: socket.socket, limit_ms: int) -> None:
    """Enable TCP keepalive, and make the kernel drop a connection that is unacknowledged for ``limit_ms``.

    Some kernels lack some of these options. The remaining ones still end a dead connection, only later.
    """
    interval_s = max(1, limit_ms // 5000)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    options = {
        "TCP_KEEPIDLE": interval_s,
        "TCP_KEEPINTVL": interval_s,
        "TCP_KEEPCNT": max(1, limit_ms // 1000 // interval_s),
        "TCP_USER_TIMEOUT": limit_ms,
    }
    for name, value in options.items():
        if hasattr(socket, name):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


class FrameConnection(asyncio.Protocol):
    """One framed connection. Callbacks run in the loop's thread, and only after ``admit`` (see ``handshake``).

    Args:
        parse: Parses one frame's bytes into a message.
        on_frame: Called with every message.
        on_lost: Called once with the reason when the connection ends, but not after ``close``.
        silence_limit_ms: The connection is lost if the other host acknowledges nothing for this long. Its kernel
            acknowledges even for a stalled process. Detection takes at least 1 s, and may be up to 1 s late.
            None means no limit.
    """

    def __init__(
        self,
        parse: Callable[[bytes], Message],
        on_frame: Callable[[FrameConnection, Message], None],
        on_lost: Callable[[FrameConnection, str], None],
        silence_limit_ms: int | None = None,
    ) -> None:
        self._silence_limit_ms = silence_limit_ms
        self._parse = parse
        self.on_frame = on_frame
        self.on_lost = on_lost
        # The received bytes that have not been taken as frames yet.
        self._buffer = bytearray()
        self._transport: asyncio.Transport | None = None
        # Set by ``close`` or by the first failure. No frame is sent or delivered after that.
        self._closed = False
        self._descriptor = -1
        # Whether the socket carries the frames without TLS, so that ``_read_remainder`` can read them from it.
        self._is_plain = False
        self._early: list[Message] = []
        # Until ``admit``, frames go to ``receive_raw``, which ``_arrived`` wakes. From then on they go to
        # ``on_frame``.
        self._admitted = False
        self._arrived = asyncio.Event()
        self._failure: ConnectionError | None = None
        # Whether a whole frame has arrived, which shows that both ends agree about TLS.
        self._heard = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        sock: socket.socket | None = transport.get_extra_info("socket")
        if sock is not None:
            sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self._descriptor = sock.fileno()
            self._is_plain = transport.get_extra_info("sslcontext") is None
            _open_descriptors[self._descriptor] = os.fstat(self._descriptor)
            if self._silence_limit_ms is not None:
                _limit_silence(sock, self._silence_limit_ms)

    def data_received(self, data: bytes) -> None:
        # The usual read is one whole frame, which need not pass through the buffer.
        size_bytes = int.from_bytes(data[:HEADER_BYTES])
        is_one_frame = len(data) == HEADER_BYTES + size_bytes and size_bytes <= MAX_FRAME_BYTES
        is_delivering = self._heard and self._admitted and not self._closed
        if is_one_frame and is_delivering and not self._buffer:
            self._deliver(data[HEADER_BYTES:])
            return
        self._buffer += data
        if not self._admitted:
            self._arrived.set()
        while self._admitted and not self._closed:
            frame = self._take(MAX_FRAME_BYTES)
            if frame is None:
                break
            self._deliver(frame)

    def connection_lost(self, exc: Exception | None) -> None:
        _open_descriptors.pop(self._descriptor, None)
        self._transport = None
        if isinstance(exc, BrokenPipeError | ConnectionResetError):
            self._read_remainder()
        reason = describe_tls_error(exc) if isinstance(exc, ssl.SSLError) else str(exc or "closed by peer")
        is_refused = is_mismatch(exc) and not self._heard
        self._fail(PeerRefused(reason) if is_refused else ConnectionError(reason))

    async def receive_raw(self) -> bytes:
        """Return the next frame of the handshake. The caller must apply a timeout.

        Raises:
            ConnectionError: If the connection has ended; PeerRefused if the two ends' TLS settings do not match.
        """
        while (frame := self._take(MAX_HANDSHAKE_BYTES)) is None:
            if self._failure is not None:
                raise self._failure
            self._arrived.clear()
            await self._arrived.wait()
        return frame

    def admit(self) -> None:
        """Start delivering messages, after the other side has authenticated."""
        self._admitted = True
        if self._failure is not None:
            self.on_lost(self, str(self._failure))
        self.data_received(b"")  # Deliver the frames that arrived together with the end of the handshake.

    def send(self, message: Message) -> None:
        """Queue a message; nothing happens on a connection that has ended."""
        self.send_raw(message.SerializeToString())

    def send_raw(self, frame: bytes) -> None:
        """Like ``send``, for a frame that is already serialized."""
        if self._transport is not None and not self._closed:
            self._transport.write(len(frame).to_bytes(HEADER_BYTES) + frame)

    def keep_early(self) -> None:
        """Buffer incoming frames until a new owner of the connection calls ``take_early``."""
        self.on_frame = lambda _connection, message: self._early.append(message)

    def take_early(self) -> list[Message]:
        """Remove and return the frames kept since ``keep_early``."""
        early = self._early
        self._early = []
        return early

    def close(self) -> None:
        """Send what is queued, then end the connection, without a call to ``on_lost``."""
        self._closed = True
        if self._transport is not None:
            self._transport.close()

    def _read_remainder(self) -> None:
        """Deliver what the kernel has received. A failed write must not hide the last frames of a peer that has closed.

        asyncio closes the socket only after ``connection_lost``. With TLS the bytes are encrypted, and are dropped.
        """
        with contextlib.suppress(OSError):
            while self._is_plain and not self._closed:
                data = os.read(self._descriptor, 65_536)
                if not data:
                    break
                self.data_received(data)

    def _deliver(self, frame: bytes) -> None:
        try:
            message = self._parse(frame)
        except DecodeError:
            self._fail(ConnectionError("received a frame that is not a valid message"))
        else:
            self.on_frame(self, message)

    def _take(self, limit_bytes: int) -> bytes | None:
        """Remove and return the buffer's first frame, if it is complete. One that is too large fails the connection."""
        size_bytes = int.from_bytes(self._buffer[:HEADER_BYTES])
        if len(self._buffer) >= HEADER_BYTES and size_bytes > limit_bytes:
            # The start of a TLS record reads as a huge size. Only one of the two sides has TLS.
            if not self._heard and self._buffer[0] in (TLS_ALERT, TLS_HANDSHAKE):
                if self._transport is not None and not self._closed:
                    self._transport.write(NO_TLS_ALERT)
                self._fail(PeerRefused(SPEAKS_TLS))
            else:
                self._fail(
                    ConnectionError(
                        f"received a frame of {size_bytes} bytes, above the limit of {limit_bytes}"
                    )
                )
            return None
        end = HEADER_BYTES + size_bytes
        if len(self._buffer) < end:
            return None
        self._heard = True
        frame = bytes(self._buffer[HEADER_BYTES:end])
        del self._buffer[:end]
        return frame

    def _fail(self, error: ConnectionError) -> None:
        # The first failure stays, except that a refusal tells the caller not to retry.
        if self._failure is None or isinstance(error, PeerRefused):
            self._failure = error
        self._arrived.set()
        if not self._closed:
            self._closed = True
            if self._transport is not None:
                self._transport.abort()
            if self._admitted:
                self.on_lost(self, str(error))
