"""The interface for transports that carry pieces. Manifests, requests and checksums always use HTTP.

To add a transport (Mooncake, say), write a module with a ``PieceTransport`` named ``Transport`` and list it in
``TRANSPORTS``.
"""

from __future__ import annotations

import importlib
from collections.abc import Callable, Sequence
from typing import Protocol

import xxhash

from lighthouse.common.security import Security
from torchft_plus.core.state.model.manifest import UNCHECKED
from torchft_plus.core.state.transport.http import Stream, Views

TRANSPORTS = {"nixl": "torchft_plus.core.state.transport.nixl"}
"""Each transport is installed by the package extra of the same name."""
OVER_HTTP = ("auto", "communicator", "http")
"""The values of ``state_transport`` whose downloads need no further transport."""
TRANSPORT_PATH = "/v1/transport/"
_HOT_BYTES = 1 << 20
"""Bytes to checksum and send at a time, so that the second pass finds them in the level-2 cache."""

Seen = Callable[[memoryview], None]
"""A callback that is passed the transferred bytes in order."""


class Checksum(Protocol):
    """What the two ends compute from the bytes of a piece."""

    def update(self, data: memoryview, /) -> None:
        """Add the next bytes."""
        ...

    def digest(self) -> bytes:
        """Return the checksum of all bytes so far."""
        ...


class _NoChecksum:
    def update(self, data: memoryview, /) -> None:
        pass

    def digest(self) -> bytes:
        return UNCHECKED


def piece_checksum(is_checked: bool) -> Checksum:
    """Return a new checksum for a piece. Unless the piece ``is_checked``, it reads nothing and is a constant."""
    return xxhash.xxh3_128() if is_checked else _NoChecksum()


class PieceChannel(Protocol):
    """One end of the channel that carries a connection's pieces. Used by one thread; failures raise ``OSError``."""

    def body_bytes(self, size_bytes: int, pieces: int) -> int:
        """Return how many bytes of the HTTP body ``pieces`` pieces with ``size_bytes`` in total take up."""
        ...

    def send(self, ahead: bytes, memory: Sequence[memoryview], seen: Seen | None) -> None:
        """Write ``ahead``, then send one piece and pass it to ``seen``, if any. ``memory`` is reusable afterwards."""
        ...

    def receive(self, ahead: Sequence[memoryview], memory: Sequence[memoryview], seen: Seen) -> None:
        """Fill ``ahead`` from the connection and ``memory`` with one piece, passing both to ``seen``."""
        ...

    def close(self) -> None:
        """Free the channel's resources."""
        ...


class PieceTransport(Protocol):
    """Opens a data channel alongside an HTTP connection. If it raises ``OSError``, the pieces are sent over HTTP."""

    name: str

    def offer(self, stream: Stream) -> tuple[PieceChannel, bytes]:
        """Return the donor's end of a channel, and the data that the joiner needs to connect to it."""
        ...

    def accept(self, stream: Stream, offer: bytes) -> PieceChannel:
        """Return the joiner's end of the channel that ``offer`` describes."""
        ...


class HttpChannel:
    """The default ``PieceChannel``, which sends pieces in the HTTP response body."""

    def __init__(self, stream: Stream) -> None:
        self._stream = stream

    def body_bytes(self, size_bytes: int, pieces: int) -> int:
        return size_bytes

    def send(self, ahead: bytes, memory: Sequence[memoryview], seen: Seen | None) -> None:
        if seen is None:
            self._stream.write([ahead, *memory])
            return
        views = Views(memory)
        while part := views.advance(_HOT_BYTES):
            for view in part:
                seen(view)
            self._stream.write([ahead, *part])
            ahead = b""

    def receive(self, ahead: Sequence[memoryview], memory: Sequence[memoryview], seen: Seen) -> None:
        self._stream.read_into([*ahead, *memory], seen)

    def close(self) -> None:
        pass


def piece_transport(name: str, security: Security) -> PieceTransport | None:
    """The transport of that name; None if downloads use HTTP.

    Raises:
        ValueError: it is unknown or not installed, or would bypass TLS.
    """
    if name in OVER_HTTP:
        return None
    if name not in TRANSPORTS:
        raise ValueError(f"state_transport is {name!r}: choose from {', '.join([*OVER_HTTP, *TRANSPORTS])}")
    if security.tls is not None:
        raise ValueError(
            f'state_transport is {name!r}, which would send the state without the run\'s TLS: use "http"'
        )
    try:
        return importlib.import_module(TRANSPORTS[name]).Transport()
    except (ImportError, OSError) as error:
        raise ValueError(
            f'state_transport is {name!r} ({error}): pip install "torchft-plus[{name}]"'
        ) from error
