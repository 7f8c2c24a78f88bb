"""The subset of HTTP/1.1 that state transfer needs: size-limited headers, and bodies sent and received in place.

A broken connection is retried for ``transfer_stall_ms``. A donor is dropped after a second try if it sends less than 1
MiB in that time or malformed data, at once if it refuses or would make all other donors wait, and after 32 corrupt
pieces.

The donor checksums each megabyte just before sending it, while it is in cache. These were measured and rejected:
checksums on a second thread (no faster, a quarter more CPU time), ``splice`` (slower with 4 kB pages), smaller pieces
(more calls), and looking up several pieces at once (1 or 2 % faster, but blind to memory that is released meanwhile).
"""

from __future__ import annotations

import contextlib
import re
import socket
import ssl
import struct
import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any
from urllib.parse import parse_qsl, urlsplit

from torchft_plus.core.state.model.memory import CACHE_LINE_BYTES

_REFUSED_READER_S = 1
"""The wait for a refused joiner to read its TLS error."""
CHALLENGE_PATH = "/v1/challenge"
LOGIN_PATH = "/v1/login"
"""Endpoints for the ``lighthouse.common.challenge`` handshake, with the donor's address as the service name."""
MAX_HEAD_BYTES = 16 << 10
CHECKSUM_HEADER = "Body-XXH3-128"
CONNECTIONS_HEADER = "Offered-Connections"
LEAST_BYTES_A_TIMEOUT = 1 << 20
_MAX_VECTORS = 256
_TICK_S = 0.1
_LOW_WATER_BYTES = 1 << 20
_TLS_BATCH_BYTES = 128 << 10
_LINGER_READS = 16
_REASONS = {
    200: "OK",
    206: "Partial Content",
    400: "Bad Request",
    401: "Unauthorized",
    404: "Not Found",
    405: "Method Not Allowed",
    410: "Gone",
    416: "Range Not Satisfiable",
    500: "Internal Server Error",
    503: "Service Unavailable",
}


class HttpError(Exception):
    """Rejects a request with an HTTP status and a message."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class ProtocolError(ConnectionError):
    """The peer sent something other than the expected HTTP."""


class BrokenOff(ProtocolError):
    """The connection was closed prematurely."""


@dataclass(frozen=True, slots=True)
class Request:
    """Head of a request."""

    method: str
    path: str
    query: dict[str, str]
    headers: dict[str, str]
    """Names in lower case."""

    def integer(self, name: str, default: int | None = None) -> int:
        """Return an integer query parameter between 0 and 2**62.

        Raises:
            HttpError: The parameter is missing and has no default, or is not such an integer.
        """
        text = self.query.get(name)
        if text is None and default is not None:
            return default
        if text is None or not re.fullmatch(r"[0-9]{1,19}", text) or int(text) > 1 << 62:
            raise HttpError(400, f"the query needs {name}=N, a number from 0 to 2**62")
        return int(text)


@dataclass(frozen=True, slots=True)
class Response:
    """Head of a response."""

    status: int
    content_bytes: int
    checksum: str | None = None
    """xxh3_128 (hex) of the body, if the sender gave it."""
    offered_connections: int = 1
    """How many connections the sender affords for this reader."""


def _parse_headers(lines: Sequence[str]) -> dict[str, str]:
    headers: dict[str, str] = {}
    for line in lines:
        name, colon, value = line.partition(":")
        if not colon or not name or name != name.strip():
            raise HttpError(400, "a header line of the request is malformed")
        headers[name.lower()] = value.strip()
    return headers


def parse_request(head: bytes) -> Request:
    """Parse the head of a request, up to its empty line.

    Raises:
        HttpError: it is malformed or announces a body.
    """
    try:
        lines = head.decode("ascii").removesuffix("\r\n\r\n").split("\r\n")
    except UnicodeDecodeError:
        raise HttpError(400, "the request header is not ASCII") from None
    parts = lines[0].split(" ")
    if len(parts) != 3 or not parts[1].startswith("/") or parts[2] not in ("HTTP/1.1", "HTTP/1.0"):
        raise HttpError(400, "the request line must be METHOD /path HTTP/1.1")
    headers = _parse_headers(lines[1:])
    if headers.get("content-length", "0") != "0" or "transfer-encoding" in headers:
        raise HttpError(400, "requests with a body are not accepted")
    try:
        url = urlsplit(parts[1])
        query = dict(parse_qsl(url.query, max_num_fields=16))
    except ValueError:
        raise HttpError(400, "the request's address is malformed") from None
    return Request(parts[0], url.path, query, headers)


def parse_range(text: str | None, size_bytes: int) -> tuple[int, int] | None:
    """Return the bytes ``[start, end)`` that a ``Range`` header asks for; None if there is no header.

    Raises:
        HttpError: it is malformed, has several ranges, or lies outside of ``size_bytes``.
    """
    if text is None:
        return None
    match = re.fullmatch(r"bytes=([0-9]{0,19})-([0-9]{0,19})", text)
    if match is None or not (match[1] or match[2]):
        raise HttpError(416, "Range must be one range, bytes=FIRST-LAST")
    if not match[1]:
        start = max(0, size_bytes - int(match[2]))
        end = size_bytes
    else:
        start = int(match[1])
        end = min(size_bytes, int(match[2]) + 1) if match[2] else size_bytes
    if start >= end:
        raise HttpError(416, f"Range lies outside of the {size_bytes} bytes")
    return start, end


def response_head(status: int, content_bytes: int, headers: Mapping[str, str] | None = None) -> bytes:
    """Return the head of a response."""
    lines = [f"HTTP/1.1 {status} {_REASONS[status]}", f"Content-Length: {content_bytes}"]
    lines += [f"{name}: {value}" for name, value in (headers or {}).items()]
    return ("\r\n".join(lines) + "\r\n\r\n").encode("ascii")


def aligned_head(content_bytes: int, sent_bytes: int) -> bytes:
    """Return the head of a response with tensor data, padded so that the body starts at a cache-line boundary.

    Args:
        content_bytes: Length of the body.
        sent_bytes: Number of bytes already sent on this connection.
    """
    headers = {"Content-Type": "application/octet-stream", "Padding": ""}
    plain_bytes = sent_bytes + len(response_head(200, content_bytes, headers))
    headers["Padding"] = "-" * (-plain_bytes % CACHE_LINE_BYTES)
    return response_head(200, content_bytes, headers)


def request_head(method: str, path: str, host: str) -> bytes:
    """Return the head of a request without a body."""
    return f"{method} {path} HTTP/1.1\r\nHost: {host}\r\n\r\n".encode("ascii")


def parse_response(head: bytes) -> Response:
    """Parse the head of a response.

    Raises:
        ProtocolError: it is malformed or has no length.
    """
    lines = head.decode("latin-1").removesuffix("\r\n\r\n").split("\r\n")
    match = re.fullmatch(r"HTTP/1\.[01] ([0-9]{3})(?: .*)?", lines[0])
    try:
        headers = _parse_headers(lines[1:])
    except HttpError:
        headers = {}
    length = headers.get("content-length", "")
    if match is None or not re.fullmatch(r"[0-9]{1,18}", length):
        raise ProtocolError("the response is not HTTP, or has no Content-Length")
    offered = headers.get(CONNECTIONS_HEADER.lower(), "")
    connections = int(offered) if re.fullmatch(r"[0-9]{1,4}", offered) else 1
    return Response(int(match[1]), int(length), headers.get(CHECKSUM_HEADER.lower()), connections)


class Views:
    """A cursor over the memory that a message comes from or goes to."""

    def __init__(self, views: Sequence[memoryview]) -> None:
        self._views = [view for view in views if len(view)]
        self._index = 0

    def batch(self) -> list[memoryview]:
        """Return the next buffers, as many as one system call takes. Empty at the end."""
        return self._views[self._index : self._index + _MAX_VECTORS]

    @property
    def done(self) -> bool:
        """True if all bytes have been consumed."""
        return self._index >= len(self._views)

    def advance(self, count: int) -> list[memoryview]:
        """Consume ``count`` bytes, or all that are left, and return views of them."""
        parts: list[memoryview] = []
        while count and not self.done:
            view = self._views[self._index]
            if count < len(view):
                self._views[self._index] = view[count:]
                parts.append(view[:count])
                break
            parts.append(view)
            count -= len(view)
            self._index += 1
        return parts


class TooSlow(TimeoutError):
    """The peer is making progress, but far too slowly."""


class _Pace:
    """Enforces a minimum rate. Otherwise an occasional byte could keep a transfer open forever without a timeout.

    Args:
        timeout_s: A transfer that lasts this long must move ``LEAST_BYTES_A_TIMEOUT`` bytes in each such interval.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        # When the running interval began, in which ``_bytes`` were transferred.
        self._started = time.monotonic()
        # When the last bytes were transferred.
        self._moved = self._started
        self._bytes = 0

    def waited(self) -> None:
        """Record a tick without data. Raises TimeoutError after ``timeout_s`` without progress."""
        if time.monotonic() >= self._moved + self._timeout_s:
            raise TimeoutError("timed out")

    def passed(self, count: int) -> None:
        """Record ``count`` transferred bytes. Raises TooSlow if the rate is too low."""
        self._bytes += count
        now = time.monotonic()
        self._moved = now
        if now < self._started + self._timeout_s:
            return
        if self._bytes < LEAST_BYTES_A_TIMEOUT:
            raise TooSlow(f"only {self._bytes} bytes were transferred")
        self._started = now
        self._bytes = 0


class Stream:
    """A socket wrapper that reads HTTP heads and transfers bodies directly to and from memory.

    A plain socket blocks in the kernel for one tick at a time, which saves a readiness poll before each call. A TLS
    socket uses Python's timeouts.

    Args:
        connection: The socket, connected or not yet. The stream takes ownership of it.
        timeout_s: Maximum duration of any wait, and the interval over which the minimum rate is enforced.
    """

    def __init__(self, connection: socket.socket, timeout_s: float) -> None:
        self.socket: socket.socket = connection
        self._timeout_s = timeout_s
        # What ``read_head`` has received beyond the end of a head. The next read begins with it.
        self._left = b""
        self._tls = False
        self._aborted = False
        self._coming_bytes = 0
        self._low_water_bytes = 1
        self.sent_bytes = 0
        """Total number of bytes written."""
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._set_timeouts()

    def limit(self, timeout_s: float) -> None:
        """Set the timeout for later operations."""
        if timeout_s != self._timeout_s:
            self._timeout_s = timeout_s
            self._set_timeouts()

    def _set_timeouts(self) -> None:
        if self._tls:
            self.socket.settimeout(self._timeout_s)
            return
        self.socket.setblocking(True)
        tick = struct.pack("@ll", 0, max(1, int(1e6 * min(self._timeout_s, _TICK_S))))
        for option in (socket.SO_RCVTIMEO, socket.SO_SNDTIMEO):
            self.socket.setsockopt(socket.SOL_SOCKET, option, tick)

    def connect(self, address: tuple[Any, ...]) -> None:
        """Connect to an address from ``getaddrinfo``. Raises OSError."""
        self.socket.settimeout(self._timeout_s)
        self.socket.connect(address)
        self._set_timeouts()

    def start_tls(self, context: ssl.SSLContext, server_name: str | None = None) -> None:
        """Switch to TLS, as the server if ``server_name`` is None. The timeout applies to the whole handshake.

        Raises:
            OSError: The handshake failed or timed out.
        """
        server_side = server_name is None
        self.socket = context.wrap_socket(
            self.socket, server_side=server_side, server_hostname=server_name, do_handshake_on_connect=False
        )
        self._tls = True
        self._set_timeouts()
        if self._aborted:
            raise ConnectionAbortedError("the connection was aborted")
        self.socket.do_handshake()

    def first_byte(self) -> int:
        """Peek at the first byte from the peer. Returns -1 if the peer closed the connection. Raises OSError."""
        data = _patiently(lambda: self.socket.recv(1, socket.MSG_PEEK), _Pace(self._timeout_s))
        return data[0] if data else -1

    def linger(self) -> None:
        """Shut down writing and drain input, since closing while the peer is still sending would discard our last bytes.

        Raises OSError.
        """
        socket.socket.shutdown(self.socket, socket.SHUT_WR)
        self.socket.settimeout(_REFUSED_READER_S)
        for _ in range(_LINGER_READS):
            if not socket.socket.recv(self.socket, MAX_HEAD_BYTES):
                break

    def read_head(self) -> bytes | None:
        """Return the next HTTP head, including its empty line, or None if the peer closed between messages.

        Raises:
            ProtocolError: The head is longer than 16 KiB or truncated.
            OSError: The connection broke or timed out.
        """
        head = self._left
        pace = _Pace(self._timeout_s)
        while (end := head.find(b"\r\n\r\n")) < 0:
            if len(head) > MAX_HEAD_BYTES:
                raise ProtocolError(f"an HTTP header is longer than {MAX_HEAD_BYTES} bytes")
            data = _patiently(lambda: self.socket.recv(MAX_HEAD_BYTES), pace)
            if not data:
                if head:
                    raise BrokenOff("the connection closed in the middle of an HTTP header")
                return None
            head += data
            self.expect(-len(data))
            pace.passed(len(data))
        self._left = head[end + 4 :]
        return head[: end + 4]

    def read_into(
        self, views: Sequence[memoryview], received: Callable[[memoryview], None] = lambda _part: None
    ) -> None:
        """Fill ``views`` in order, calling ``received`` with each part as it arrives, while it is still in the CPU cache.

        Raises:
            ProtocolError: The peer closed the connection before all bytes arrived.
            OSError: The connection broke, or too little data arrived within the timeout.
        """
        target = Views(views)
        pace = _Pace(self._timeout_s)
        while batch := target.batch():
            if self._left:
                count = min(len(self._left), len(batch[0]))
                batch[0][:count] = self._left[:count]
                self._left = self._left[count:]
            else:
                count = _patiently(partial(self._receive_into, batch), pace)
                if not count:
                    raise BrokenOff("the connection closed in the middle of a response")
            for part in target.advance(count):
                received(part)
            if not target.done:
                pace.passed(count)

    def _receive_into(self, batch: list[memoryview]) -> int:
        # An SSLSocket accepts only one buffer at a time, and recvmsg is slower for a single buffer.
        single_buffer = self._tls or len(batch) == 1
        count = self.socket.recv_into(batch[0]) if single_buffer else self.socket.recvmsg_into(batch)[0]
        self.expect(-count)
        return count

    def expect(self, count: int) -> None:
        """Add ``count`` to the number of requested bytes that are still to arrive, and adjust the low-water mark.

        While much data is outstanding, the thread wakes once per megabyte or tick. At the kernel's default of a few
        hundred kilobytes, waking costs as much CPU as copying. Twice the mark must be outstanding, because a call
        that has read part of a megabyte before it blocks wakes only after a further whole megabyte.
        """
        self._coming_bytes = max(0, self._coming_bytes + count)
        much = self._coming_bytes >= 2 * _LOW_WATER_BYTES and not self._tls
        low_water_bytes = _LOW_WATER_BYTES if much else 1
        if low_water_bytes != self._low_water_bytes:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVLOWAT, low_water_bytes)
            self._low_water_bytes = low_water_bytes

    def read(self, count: int) -> bytearray:
        """Return the next ``count`` bytes. Errors are as for ``read_into``."""
        data = bytearray(count)
        self.read_into([memoryview(data)])
        return data

    def write(self, views: Sequence[memoryview | bytes]) -> None:
        """Send ``views`` in order.

        Raises:
            OSError: the connection broke, or the other side took nothing or too little within the timeout.
        """
        source = Views([memoryview(view) for view in views])
        pace = _Pace(self._timeout_s)
        send = self._send_tls if self._tls else self.socket.sendmsg
        while batch := source.batch():
            count = _patiently(partial(send, batch), pace)
            self.sent_bytes += count
            source.advance(count)
            if not source.done:
                pace.passed(count)

    def _send_tls(self, batch: Sequence[memoryview]) -> int:
        if len(batch[0]) >= _TLS_BATCH_BYTES or len(batch) == 1:
            return self.socket.send(batch[0])
        data = bytearray()  # one TLS record per small tensor would cost more than this copy
        for view in batch:
            data += view[: _TLS_BATCH_BYTES - len(data)]
            if len(data) >= _TLS_BATCH_BYTES:
                break
        return self.socket.send(data)

    def check_wait(self, since_s: float) -> None:
        """Apply the socket's abort flag and timeout to an external wait that began at ``since_s``. Raises OSError."""
        if self._aborted:
            raise ConnectionAbortedError("the connection was aborted")
        if time.monotonic() > since_s + self._timeout_s:
            raise TimeoutError("timed out")

    def abort(self) -> None:
        """Make any thread that is connecting, reading or writing fail immediately. Safe to call from any thread."""
        self._aborted = True
        with contextlib.suppress(OSError):  # the other side may have closed it
            # Bypass SSLSocket.shutdown, after which a reader would treat the remaining ciphertext as plain data.
            socket.socket.shutdown(self.socket, socket.SHUT_RDWR)

    def close(self) -> None:
        """Close the connection. Only the thread that uses it may call this, because descriptor numbers are reused."""
        self.abort()
        self.socket.close()


def _patiently[T](call: Callable[[], T], pace: _Pace) -> T:
    """Return the result of ``call``, retrying after each tick until ``pace`` times out. Raises OSError."""
    while True:
        try:
            return call()
        except BlockingIOError:
            pace.waited()
