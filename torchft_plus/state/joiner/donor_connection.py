"""One connection of a joiner to a donor's state server."""

from __future__ import annotations

import logging
import socket
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from urllib.parse import quote

import xxhash

from lighthouse.common.addresses import parse_address
from lighthouse.common.challenge import respond
from lighthouse.common.messages import Head
from lighthouse.common.security import HANDSHAKE_DEADLINE_S, WRONG_TOKEN, Security, client_context
from torchft_plus.state.errors import StateError
from torchft_plus.state.model.load_plan import LoadPlan
from torchft_plus.state.model.manifest import PIECE_BYTES, TORN, TRAILER_BYTES, head_name, trailer
from torchft_plus.state.model.staging import ReceiveStaging
from torchft_plus.state.model.values import MAX_JSON_BYTES
from torchft_plus.state.transport.http import (
    CHALLENGE_PATH,
    LOGIN_PATH,
    BrokenOff,
    ProtocolError,
    Response,
    Stream,
    parse_response,
    request_head,
)
from torchft_plus.state.transport.pieces import TRANSPORT_PATH, HttpChannel, PieceChannel, PieceTransport

_MAX_SENTENCE_BYTES = 4096
_RELEASE_S = 0.5
_MAX_OFFER_BYTES = 1 << 20
_log = logging.getLogger(__name__)


class DonorRefusal(StateError):
    """The donor answered with an error. ``status`` is the HTTP status code."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class Verdict(Enum):
    """The result of verifying a received piece."""

    INTACT = "intact"
    DAMAGED = "damaged"
    """The checksum does not match the one that the donor sent."""
    TORN = "torn"
    """The piece changed on the donor while it was sent."""


@dataclass(frozen=True, slots=True)
class _Asked:
    """A requested range of the data."""

    start: int
    end: int
    releases: int
    """Number of release requests sent just before this request."""

    @property
    def pieces(self) -> list[tuple[int, int]]:
        """Start and end of each piece."""
        return [
            (start, min(start + PIECE_BYTES, self.end)) for start in range(self.start, self.end, PIECE_BYTES)
        ]

    def content_bytes(self, channel: PieceChannel) -> int:
        """Length of the answer's body."""
        return channel.body_bytes(self.end - self.start, len(self.pieces)) + len(self.pieces) * TRAILER_BYTES


class DonorConnection:
    """A connection that requests parts of one version from one donor. Used by one thread.

    Args:
        address: "host:port" of the donor's state server.
        head: The version to fetch.
        reader: The name under which the donor tracks what this joiner has received.
        stall_ms: Timeout for connecting and for every wait for data.
        security: The credentials to present to the donor.

    Raises:
        ValueError: ``address`` is malformed.
        OSError: The host cannot be resolved.
    """

    def __init__(
        self, address: str, head: Head, reader: str, stall_ms: int, security: Security | None = None
    ) -> None:
        self._security = security or Security()
        self._stall_s = stall_ms / 1000
        self._host = address
        self._path = f"/v1/state/{head_name(head)}"
        self._reader = f"reader={quote(reader)}"
        self._asked: deque[_Asked] = deque()
        """Requests whose responses are outstanding."""
        host, port = parse_address(address)
        family, _, _, _, self._target = socket.getaddrinfo(host, port, type=socket.SOCK_STREAM)[0]
        self._stream = Stream(socket.socket(family, socket.SOCK_STREAM), self._stall_s)
        self._channel: PieceChannel = HttpChannel(self._stream)
        self._via = ""

    def open(self) -> None:
        """Connect and authenticate both sides. Raises OSError or DonorRefusal."""
        self._stream.connect(self._target)
        tls = self._security.tls
        if tls is not None:
            self._stream.limit(min(self._stall_s, HANDSHAKE_DEADLINE_S))
            self._stream.start_tls(client_context(tls), tls.name)
            self._stream.limit(self._stall_s)
        if self._security.token:
            self._stream.write([request_head("GET", CHALLENGE_PATH, self._host)])
            response = respond(self._security.token, self._host, bytes(self._answer(_MAX_SENTENCE_BYTES)))
            self._stream.write([request_head("POST", f"{LOGIN_PATH}?response={response.text}", self._host)])
            if not response.is_proved_by(self._answer(_MAX_SENTENCE_BYTES).decode("latin-1")):
                raise DonorRefusal(401, WRONG_TOKEN)

    def use(self, transport: PieceTransport) -> None:
        """Receive pieces over ``transport`` if the donor supports it. Raises OSError."""
        self._stream.write([request_head("GET", TRANSPORT_PATH + transport.name, self._host)])
        try:
            self._channel = transport.accept(self._stream, bytes(self._answer(_MAX_OFFER_BYTES)))
            self._via = f"&via={transport.name}"
        except (DonorRefusal, ProtocolError) as error:
            _log.warning(
                "fetching the state from %s over HTTP instead of %s: %s", self._host, transport.name, error
            )

    def abort(self) -> None:
        """Abort the connection, so that the thread using it gets an OSError. Safe to call from any thread."""
        self._stream.abort()

    def close(self) -> None:
        """Close the connection."""
        self._channel.close()
        self._stream.close()

    def manifest(self, wait_ms: int) -> bytearray:
        """Return the manifest's JSON. The donor may wait up to ``wait_ms`` for its next boundary.

        Raises:
            DonorRefusal: The version will never be served (404), or is not available yet (503).
            OSError: The connection broke or stalled.
        """
        self._stream.write([self._request("GET", f"/manifest?{self._reader}&wait_ms={wait_ms}")])
        return self._answer(MAX_JSON_BYTES)

    def ask(self, plan: LoadPlan, first: int, last: int, released: Sequence[tuple[int, int]]) -> None:
        """Request the pieces ``first <= i < last``.

        Requests are pipelined: the next range may be requested before this one is received, so the donor is never
        idle.

        Args:
            plan: The version's load plan.
            first: Index of the first piece.
            last: Index after the last piece.
            released: Byte ranges verified since the last call, which the donor no longer needs to keep.

        Raises:
            OSError: The connection broke or stalled.
        """
        requests = [self._request("POST", f"/release?{self._reader}&start={a}&end={b}") for a, b in released]
        requests.append(self._request("GET", f"/pieces?{self._reader}&first={first}&last={last}{self._via}"))
        end = min(last * PIECE_BYTES, plan.manifest.size_bytes)
        asked = _Asked(first * PIECE_BYTES, end, len(released))
        self._stream.write([b"".join(requests)])
        self._stream.expect(asked.content_bytes(self._channel))
        self._asked.append(asked)

    def receive(self, staging: ReceiveStaging, received: Callable[[int], None]) -> Iterator[Verdict]:
        """Receive the oldest requested range into ``staging``, and verify its checksums.

        Args:
            staging: The destination of the bytes.
            received: Called with a byte count whenever data arrives.

        Yields:
            The verdict for each piece, in order.

        Raises:
            DonorRefusal: The donor no longer has the range.
            OSError: The connection broke or stalled.
        """
        asked = self._asked.popleft()
        for _ in range(asked.releases):
            self._answer(0)
        self._begin_answer(200, asked.content_bytes(self._channel))
        previous_trailer: list[memoryview] = []
        """Destination of the previous piece's trailer. Reading it with the next piece saves a wait for a few bytes."""
        before = xxhash.xxh3_128()
        sent = bytearray(TRAILER_BYTES)
        for start, end in asked.pieces:
            checksum = xxhash.xxh3_128()
            memory = staging.memory(start, end)
            sent[:] = bytes(TRAILER_BYTES)
            try:
                self._receive_parts(previous_trailer, memory, checksum, received)
            except OSError:
                if previous_trailer and _verdict(sent, before) is Verdict.INTACT:
                    # The piece before this one had arrived when the connection broke.
                    yield _settle(staging, Verdict.INTACT)
                raise
            if previous_trailer:
                yield _settle(staging, _verdict(sent, before))
            previous_trailer, before = [memoryview(sent)], checksum
        self._stream.read_into(previous_trailer)
        yield _settle(staging, _verdict(sent, before))

    def _receive_parts(
        self,
        previous_trailer: list[memoryview],
        memory: list[memoryview],
        checksum: xxhash.xxh3_128,
        received: Callable[[int], None],
    ) -> None:
        left_bytes = sum(map(len, previous_trailer))

        def take(part: memoryview) -> None:
            nonlocal left_bytes
            if left_bytes:
                left_bytes -= len(part)
                return
            checksum.update(part)
            received(len(part))

        self._channel.receive(previous_trailer, memory, take)

    def release(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Report byte ranges that the donor no longer needs to keep, with a short timeout. Raises OSError."""
        self._stream.limit(min(self._stall_s, _RELEASE_S))
        requests = [self._request("POST", f"/release?{self._reader}&start={a}&end={b}") for a, b in ranges]
        self._stream.write([b"".join(requests)])
        for _ in ranges:
            self._answer(0)

    def _request(self, method: str, rest: str) -> bytes:
        return request_head(method, self._path + rest, self._host)

    def _begin_answer(self, status: int, content_bytes: int | None = None) -> Response:
        head = self._stream.read_head()
        if head is None:
            raise BrokenOff("the donor closed the connection without a response")
        response = parse_response(head)
        if response.status != status:
            text = self._stream.read(min(response.content_bytes, _MAX_SENTENCE_BYTES))
            message = text.decode("utf-8", "replace").strip()[:400]
            raise DonorRefusal(response.status, "".join(c if c.isprintable() else "?" for c in message))
        if content_bytes is not None and response.content_bytes != content_bytes:
            raise ProtocolError(
                f"the response has {response.content_bytes} bytes, but {content_bytes} were requested"
            )
        return response

    def _answer(self, limit: int) -> bytearray:
        response = self._begin_answer(200)
        if response.content_bytes > limit:
            raise ProtocolError(
                f"the response has {response.content_bytes} bytes, above the limit of {limit}"
            )
        body = self._stream.read(response.content_bytes)
        if xxhash.xxh3_128_hexdigest(body) != response.checksum:
            raise ProtocolError("the response failed its checksum")
        return body


def _settle(staging: ReceiveStaging, verdict: Verdict) -> Verdict:
    staging.settle(verdict is Verdict.INTACT)
    return verdict


def _verdict(sent: bytearray, checksum: xxhash.xxh3_128) -> Verdict:
    received = bytes(sent)
    if received == trailer(TORN):
        return Verdict.TORN
    return Verdict.INTACT if received == trailer(checksum.digest()) else Verdict.DAMAGED
