"""One connection of a joiner to a donor's state server."""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum
from urllib.parse import quote

from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from torchft_plus.core.process import deadlines
from torchft_plus.core.state.model.manifest import PIECE_BYTES, TORN, TRAILER_BYTES, head_name, trailer
from torchft_plus.core.state.model.staging import ReceiveStaging
from torchft_plus.core.state.model.values import MAX_JSON_BYTES
from torchft_plus.core.state.transport.connection import Connection
from torchft_plus.core.state.transport.connection import DonorRefusal as DonorRefusal
from torchft_plus.core.state.transport.http import (
    ProtocolError,
    request_head,
)
from torchft_plus.core.state.transport.pieces import (
    TRANSPORT_PATH,
    Checksum,
    HttpChannel,
    PieceChannel,
    PieceTransport,
    piece_checksum,
)
from torchft_plus.core.state.transport.stripes import pieces_between

_MAX_OFFER_BYTES = 1 << 20
logger = logging.getLogger(__name__)


class PieceResult(Enum):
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
    is_checked: bool

    @property
    def pieces(self) -> list[tuple[int, int]]:
        """Start and end of each piece."""
        return pieces_between(self.start, self.end)

    def content_bytes(self, channel: PieceChannel) -> int:
        """Length of the answer's body."""
        return channel.body_bytes(self.end - self.start, len(self.pieces)) + len(self.pieces) * TRAILER_BYTES


class DonorConnection(Connection):
    """A connection that requests parts of one snapshot from one donor. Used by one thread.

    Args:
        address: "host:port" of the donor's state server.
        head: The snapshot to fetch.
        reader: The name under which the donor tracks what this joiner has received. None to read only the manifest.
        stall_ms: Timeout for connecting and for every wait for data.
        security: The credentials to present to the donor.
        patience: See ``Connection``.

    Raises:
        ValueError: ``address`` is malformed.
        OSError: The host cannot be resolved.
    """

    _ROOT = "/v1/state/"

    def __init__(
        self,
        address: str,
        head: Head,
        reader: str | None,
        stall_ms: int,
        security: Security | None = None,
        patience: int = 1,
    ) -> None:
        super().__init__(address, stall_ms, security, patience)
        self._path = self._ROOT + head_name(head)
        self._reader = "" if reader is None else f"reader={quote(reader)}"
        self._asked: deque[_Asked] = deque()
        """Requests whose responses are outstanding."""
        self._channel: PieceChannel = HttpChannel(self._stream)
        self._via = ""
        self.offered_connections = 1
        """How many connections the donor affords for this joiner. It says so with the manifest."""

    def use(self, transport: PieceTransport) -> None:
        """Receive pieces over ``transport`` if the donor supports it. Raises OSError."""
        self._stream.write([request_head("GET", TRANSPORT_PATH + transport.name, self._host)])
        try:
            self._channel = transport.accept(self._stream, bytes(self._answer(_MAX_OFFER_BYTES)))
            self._via = f"&via={transport.name}"
        except (DonorRefusal, ProtocolError) as error:
            logger.warning(
                "fetching the state from %s over HTTP instead of %s: %s", self._host, transport.name, error
            )

    def close(self) -> None:
        """Close the connection."""
        self._channel.close()
        super().close()

    def manifest(self, wait_ms: int) -> bytearray:
        """Return the manifest's JSON. The donor may wait up to ``wait_ms`` for its next boundary.

        Raises:
            DonorRefusal: The snapshot will never be served (404), or is not available yet (503).
            OSError: The connection broke or stalled.
        """
        self._stream.write([self._request("GET", f"/manifest?{self._reader}&wait_ms={wait_ms}")])
        response = self._begin_answer(200)
        self.offered_connections = response.offered_connections
        return self._read_body(response, MAX_JSON_BYTES)

    def renew(self) -> None:
        """Renew the donor's pin of the snapshot, by releasing an empty range.

        Raises:
            DonorRefusal: The donor no longer has the snapshot.
            OSError: The connection broke or stalled.
        """
        self._stream.write([self._request("POST", f"/release?{self._reader}&start=0&end=0")])
        self._answer(0)

    def ask(self, start: int, end: int, released: Sequence[tuple[int, int]], is_checked: bool = True) -> None:
        """Request the bytes ``[start, end)`` of the data.

        Requests are pipelined: the next range may be requested before this one is received, so the donor is never
        idle.

        Args:
            start: Offset of the first byte.
            end: Offset after the last byte.
            released: Byte ranges verified since the last call, which the donor no longer needs to keep.
            is_checked: Whether each piece comes with a checksum of its own.

        Raises:
            OSError: The connection broke or stalled.
        """
        requests = [self._request("POST", f"/release?{self._reader}&start={a}&end={b}") for a, b in released]
        span = f"first={start // PIECE_BYTES}&last={-(-end // PIECE_BYTES)}&start={start}&end={end}"
        if not is_checked:
            span += "&checksums=0"
        requests.append(self._request("GET", f"/pieces?{self._reader}&{span}{self._via}"))
        asked = _Asked(start, end, len(released), is_checked)
        self._stream.write([b"".join(requests)])
        self._stream.expect(asked.content_bytes(self._channel))
        self._asked.append(asked)

    def receive(self, staging: ReceiveStaging, received: Callable[[int], None]) -> Iterator[PieceResult]:
        """Receive the oldest requested range into ``staging``, and verify its checksums.

        Args:
            staging: The destination of the bytes.
            received: Called with a byte count whenever data arrives.

        Yields:
            The result for each piece, in order.

        Raises:
            DonorRefusal: The donor no longer has the range.
            OSError: The connection broke or stalled.
        """
        asked = self._asked.popleft()
        for _ in range(asked.releases):
            self._answer(0)
        self._begin_answer(200, asked.content_bytes(self._channel))
        # Each piece's trailer is read together with the next piece, which saves a wait for a few bytes. So the result
        # of a piece is known one turn of the loop later.
        previous_trailer: list[memoryview] = []
        previous_checksum = piece_checksum(asked.is_checked)
        sent = bytearray(TRAILER_BYTES)
        for start, end in asked.pieces:
            checksum = piece_checksum(asked.is_checked)
            memory = staging.memory(start, end)
            sent[:] = bytes(TRAILER_BYTES)
            try:
                self._receive_parts(previous_trailer, memory, checksum, received)
            except OSError:
                if previous_trailer and _piece_result(sent, previous_checksum) is PieceResult.INTACT:
                    # The piece before this one had arrived when the connection broke.
                    yield _settle(staging, PieceResult.INTACT)
                raise
            if previous_trailer:
                yield _settle(staging, _piece_result(sent, previous_checksum))
            previous_trailer = [memoryview(sent)]
            previous_checksum = checksum
        self._stream.read_into(previous_trailer)
        yield _settle(staging, _piece_result(sent, previous_checksum))

    def _receive_parts(
        self,
        previous_trailer: list[memoryview],
        memory: list[memoryview],
        checksum: Checksum,
        received: Callable[[int], None],
    ) -> None:
        """Receive the previous piece's trailer and then a piece. Only the piece is hashed and counted."""
        trailer_bytes_left = sum(map(len, previous_trailer))

        def take(part: memoryview) -> None:
            nonlocal trailer_bytes_left
            if trailer_bytes_left:
                trailer_bytes_left -= len(part)
                return
            checksum.update(part)
            received(len(part))

        self._channel.receive(previous_trailer, memory, take)

    def release(self, ranges: Sequence[tuple[int, int]]) -> None:
        """Report byte ranges that the donor no longer needs to keep, with a short timeout. Raises OSError."""
        self._stream.limit(min(self._stall_s, deadlines.GOODBYE_S))
        requests = [self._request("POST", f"/release?{self._reader}&start={a}&end={b}") for a, b in ranges]
        self._stream.write([b"".join(requests)])
        for _ in ranges:
            self._answer(0)

    def _request(self, method: str, rest: str) -> bytes:
        return request_head(method, self._path + rest, self._host)


def _settle(staging: ReceiveStaging, result: PieceResult) -> PieceResult:
    staging.settle(result is PieceResult.INTACT)
    return result


def _piece_result(sent: bytearray, checksum: Checksum) -> PieceResult:
    received = bytes(sent)
    if received == trailer(TORN):
        return PieceResult.TORN
    return PieceResult.INTACT if received == trailer(checksum.digest()) else PieceResult.DAMAGED
