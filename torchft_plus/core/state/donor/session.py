"""Answers the HTTP requests of one reader from the snapshots of a store."""

from __future__ import annotations

import json
import logging
from collections.abc import Iterator, Mapping
from dataclasses import replace

import xxhash

from torchft_plus.core.process.cores import cores_of_rank
from torchft_plus.core.state.donor.served_snapshot import Hold, ServedSnapshot
from torchft_plus.core.state.donor.snapshot_memory import Piece
from torchft_plus.core.state.donor.snapshot_store import NotServed, NotYetServed, SnapshotStore
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.state.model.manifest import (
    PIECE_BYTES,
    TORN,
    TRAILER_BYTES,
    head_name,
    parse_head,
    trailer,
)
from torchft_plus.core.state.model.staging import SendStaging, Staged
from torchft_plus.core.state.transport.http import (
    CHECKSUM_HEADER,
    CONNECTIONS_HEADER,
    HttpError,
    Request,
    Stream,
    aligned_head,
    parse_range,
    response_head,
)
from torchft_plus.core.state.transport.pieces import (
    TRANSPORT_PATH,
    HttpChannel,
    PieceChannel,
    PieceTransport,
    piece_checksum,
)
from torchft_plus.core.state.transport.width import connections_per_peer

_MAX_READER_CHARACTERS = 64
logger = logging.getLogger(__name__)


class ReaderSession:
    """One authenticated connection of a reader, served by one thread.

    Every response has a length. JSON bodies have a checksum in ``Body-XXH3-128``, and errors are one line of text.
    The endpoints are:

    - ``GET /v1/state``: the heads that can be read, as JSON.
    - ``GET /v1/state/{step}-{quorum_id}``: the safetensors file. Supports ``Range`` and ``HEAD``.
    - ``GET .../manifest?reader=NAME&wait_ms=N``: the manifest. Waits for a step boundary. The header
      ``Offered-Connections`` says how many connections the reader should open at most.
    - ``GET .../pieces?reader=NAME&first=I&last=J``: pieces of the data, each followed by its xxh3_128 (16 bytes)
      and 48 zeros. An all-zero checksum means that the piece changed while it was sent and must be requested again.
      With ``start=A&end=B``, only these bytes of the first and the last piece are sent. With ``checksums=0``,
      a constant stands for the checksum of a piece that has not changed.
    - ``GET /v1/transport/NAME``: opens a ``PieceTransport``, which then carries the pieces requested with
      ``via=NAME``.
    - ``POST .../release?reader=NAME&start=A&end=B``: reports that the reader has verified this range of the data.

    Status 404 means that the snapshot will never be served, 410 that the bytes were released, and 503 that the
    snapshot is not available yet.

    Args:
        stream: The connection.
        store: The snapshots to serve.
        transport: A transport to offer in addition to HTTP.
    """

    def __init__(self, stream: Stream, store: SnapshotStore, transport: PieceTransport | None) -> None:
        self._stream = stream
        self._store = store
        self._transport = transport
        self._channels: dict[str, PieceChannel] = {"http": HttpChannel(stream)}
        self._staging = SendStaging()

    def answer(self, request: Request, max_wait_ms: int) -> bool:
        """Answer a request, waiting up to ``max_wait_ms`` for its snapshot. Returns whether the connection stays usable."""
        with_body = request.method != "HEAD"
        keep_alive = request.headers.get("connection", "").lower() != "close"
        try:
            if request.path.startswith(TRANSPORT_PATH):
                send_body(self._stream, self._open_transport(request), "application/octet-stream", request)
                return keep_alive
            is_complete = self._route(request, max_wait_ms)
            return is_complete and keep_alive
        except HttpError as error:
            send_error(self._stream, error.status, str(error), with_body)
        except NotServed as error:
            send_error(self._stream, 404, str(error), with_body)
        except NotYetServed as error:
            send_error(self._stream, 503, str(error), with_body)
        return keep_alive

    def close(self) -> None:
        """Free what the transports hold."""
        for channel in self._channels.values():
            channel.close()

    def _open_transport(self, request: Request) -> bytes:
        """Open the requested transport for this connection, and return what the reader needs to accept it."""
        transport = self._transport
        if (
            transport is None
            or request.path != TRANSPORT_PATH + transport.name
            or transport.name in self._channels
        ):
            raise HttpError(
                404, "this donor does not offer that transport: give all groups the same state_transport"
            )
        try:
            self._channels[transport.name], offer = transport.offer(self._stream)
        except OSError as error:
            raise HttpError(500, str(error)) from error
        return offer

    def _route(self, request: Request, max_wait_ms: int) -> bool:
        """Answer a request below ``/v1/state``. Returns False if the response was cut short."""
        name, action = _parse_path(request)
        if name is None:
            self._send_heads(request)
            return True
        head = parse_head(name)
        if head is None:
            raise HttpError(404, f"{name[:80]!r} is not the name of a version, {{step}}-{{quorum_id}}")
        reader = request.query.get("reader")
        if reader is not None and not 0 < len(reader) <= _MAX_READER_CHARACTERS:
            raise HttpError(400, f"reader must have 1 to {_MAX_READER_CHARACTERS} characters")
        wait_ms = min(request.integer("wait_ms", max_wait_ms), max_wait_ms)
        snapshot = self._store.acquire(head, wait_ms, reader)
        if action == "manifest":
            self._send_manifest(request, snapshot)
            return True
        if action == "pieces":
            return self._send_pieces(request, snapshot)
        if action == "release":
            self._release(request, snapshot, reader)
            return True
        return self._send_file(request, snapshot)

    def _send_heads(self, request: Request) -> None:
        published, served = self._store.served()
        names = {
            "published": None if published is None else head_name(published),
            "served": [head_name(head) for head in served],
        }
        send_body(self._stream, json.dumps(names).encode(), "application/json", request)

    def _send_manifest(self, request: Request, snapshot: ServedSnapshot) -> None:
        manifest = _manifest(snapshot)
        with self._store.changed:
            readers = snapshot.count_readers()
        headers = {CONNECTIONS_HEADER: str(connections_per_peer(cores_of_rank(), readers))}
        send_body(self._stream, manifest, "application/json", request, headers)

    def _send_pieces(self, request: Request, snapshot: ServedSnapshot) -> bool:
        """Send pieces with their checksums. Returns False if the response was cut short."""
        first = request.integer("first")
        last = request.integer("last")
        start, end = _requested_bytes(request, first, last, snapshot.size_bytes)
        channel = self._channels.get(request.query.get("via", "http"))
        if channel is None:
            raise HttpError(400, "via names a transport that this connection has not opened")
        content_bytes = channel.body_bytes(end - start, last - first) + (last - first) * TRAILER_BYTES
        # What is sent before the next piece: at first the response's head, and then the previous piece's trailer.
        ahead = aligned_head(content_bytes, self._stream.sent_bytes)
        if request.method == "HEAD":
            self._stream.write([ahead])
            return True
        is_checked = request.query.get("checksums") != "0"
        with snapshot.hold(start, end) as hold:
            self._check_not_released(snapshot, hold)
            for piece, memory in self._on_host(snapshot, hold, copy=False):
                checksum = piece_checksum(is_checked)
                channel.send(ahead, memory, checksum.update if is_checked else None)
                with self._store.changed:
                    intact = snapshot.memory.is_intact(piece)
                ahead = trailer(checksum.digest() if intact else TORN)
                hold.start = _end_of_piece(hold.start, hold)
            self._stream.write([ahead])
            return hold.start >= hold.end

    def _release(self, request: Request, snapshot: ServedSnapshot, reader: str | None) -> None:
        if reader is None:
            raise HttpError(400, "a release must name its reader: add ?reader=NAME")
        start = request.integer("start")
        end = request.integer("end")
        with self._store.changed:
            snapshot.release(reader, start, end)
        send_body(self._stream, b"", "text/plain", request)

    def _send_file(self, request: Request, snapshot: ServedSnapshot) -> bool:
        """Send the file or a range of it. Returns False if the response was cut short."""
        header = snapshot.header()
        size_bytes = len(header) + snapshot.size_bytes
        wanted = parse_range(request.headers.get("range"), size_bytes)
        start, end = wanted or (0, size_bytes)
        headers = {"Content-Type": "application/octet-stream", "Accept-Ranges": "bytes"}
        if wanted is not None:
            headers["Content-Range"] = f"bytes {start}-{end - 1}/{size_bytes}"
        answer = response_head(206 if wanted else 200, end - start, headers)
        if request.method == "HEAD":
            self._stream.write([answer])
            return True
        # The request counts bytes of the file, and a hold counts bytes of the data, which follows the header.
        with snapshot.hold(max(0, start - len(header)), end - len(header)) as hold:
            self._check_not_released(snapshot, hold)
            self._stream.write([answer, header[start:end]])
            # We send the file from a copy, because its reader cannot request a piece again
            # that training changed while it was sent.
            for _, memory in self._on_host(snapshot, hold, copy=True):
                self._stream.write(memory)
                hold.start = _end_of_piece(hold.start, hold)
            return hold.start >= hold.end

    def _check_not_released(self, snapshot: ServedSnapshot, hold: Hold) -> None:
        """Respond with 410 if the first piece was released, while the status line has not been sent yet."""
        try:
            with self._store.changed:
                snapshot.memory.read(hold.start, _end_of_piece(hold.start, hold), copy=False)
        except StateError as error:
            raise HttpError(410, str(error)) from error

    def _on_host(
        self, snapshot: ServedSnapshot, hold: Hold, *, copy: bool
    ) -> Iterator[tuple[Piece, list[memoryview]]]:
        """Yield each piece with its bytes in host memory. While an accelerator's piece is sent, the next is being copied.

        The caller advances ``hold.start`` after each piece.
        """

        def begin() -> Iterator[tuple[Piece, Staged]]:
            pieces = self._pieces(snapshot, hold, copy=copy)
            return ((piece, self._staging.begin(piece.spans, piece.written)) for piece in pieces)

        begun = begin()
        current = next(begun, None)
        while current is not None:
            piece, staged = current
            memory = staged.wait()
            if staged.is_whole_copy:
                with self._store.changed:
                    intact = snapshot.memory.is_intact(piece)
                if not intact:
                    # Training took the tensors back meanwhile, so read the snapshot's copy of them.
                    begun = begin()
                    current = next(begun, None)
                    continue
                piece = replace(piece, live=False)  # Training cannot change the staged copy.
            following = next(begun, None) if staged.is_copy else None
            yield piece, memory
            current = following or next(begun, None)

    def _pieces(self, snapshot: ServedSnapshot, hold: Hold, *, copy: bool) -> Iterator[Piece]:
        """Yield the pieces of ``hold``, looking each up lazily. Stops early if one is released during the response."""
        start = hold.start
        while start < hold.end:
            try:
                with self._store.changed:
                    piece = snapshot.memory.read(start, _end_of_piece(start, hold), copy=copy)
            except StateError as error:
                logger.info("a response was cut short: %s", error)
                return
            yield piece
            start = _end_of_piece(start, hold)


def send_body(
    stream: Stream, body: bytes, content_type: str, request: Request, headers: Mapping[str, str] | None = None
) -> None:
    """Answer with status 200, the body and its checksum."""
    headers = {
        "Content-Type": content_type,
        CHECKSUM_HEADER: xxhash.xxh3_128_hexdigest(body),
        **(headers or {}),
    }
    head = response_head(200, len(body), headers)
    stream.write([head] if request.method == "HEAD" else [head, body])


def send_error(
    stream: Stream, status: int, text: str, with_body: bool, headers: dict[str, str] | None = None
) -> None:
    """Respond with an error status and a one-line message."""
    body = (text + "\n").encode()
    headers = {"Content-Type": "text/plain; charset=utf-8"} | (headers or {})
    head = response_head(status, len(body), headers)
    stream.write([head, body] if with_body else [head])


def _parse_path(request: Request) -> tuple[str | None, str]:
    """Return the name and the action of ``/v1/state/{name}/{action}``, or None and "" for those that are left out.

    Raises:
        HttpError: There is no such path, or it does not allow the request's method.
    """
    parts = request.path.strip("/").split("/")
    name = parts[2] if len(parts) > 2 else None
    action = parts[3] if len(parts) > 3 else ""
    is_known = (
        parts[:2] == ["v1", "state"] and len(parts) <= 4 and action in ("", "manifest", "pieces", "release")
    )
    if not is_known:
        raise HttpError(404, "unknown path: request /v1/state or /v1/state/{step}-{quorum_id}")
    allowed_methods = ("POST",) if action == "release" else ("GET", "HEAD")
    if request.method not in allowed_methods:
        raise HttpError(405, f"method {request.method[:16]} is not allowed for this path")
    return name, action


def _manifest(snapshot: ServedSnapshot) -> bytes:
    """Return the manifest, or respond with 410 if bytes that its digest needs were already released."""
    try:
        return snapshot.manifest()
    except StateError as error:
        raise HttpError(410, str(error)) from error


def _requested_bytes(request: Request, first: int, last: int, size_bytes: int) -> tuple[int, int]:
    """Return the bytes ``[start, end)`` that a request wants of the pieces ``[first, last)``. Raises HttpError."""
    if not first < last <= _pieces_in(size_bytes):
        raise HttpError(416, f"the version has no pieces {first} <= i < {last}")
    whole_end = min(last * PIECE_BYTES, size_bytes)
    start = request.integer("start", first * PIECE_BYTES)
    end = request.integer("end", whole_end)
    spans_these_pieces = start // PIECE_BYTES == first and _pieces_in(end) == last
    if not (start < end <= whole_end and spans_these_pieces):
        raise HttpError(416, f"start must lie in piece {first}, and end after it in piece {last - 1}")
    return start, end


def _pieces_in(size_bytes: int) -> int:
    """Return the number of pieces in the first ``size_bytes`` of the data, counting a partial one."""
    return -(-size_bytes // PIECE_BYTES)


def _end_of_piece(start: int, hold: Hold) -> int:
    return min(hold.end, (start // PIECE_BYTES + 1) * PIECE_BYTES)
