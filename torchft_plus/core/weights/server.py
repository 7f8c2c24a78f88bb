"""Serves parts of published weights. Learners and readers run the same server.

- ``GET /v1/weights/{digest}``: the part's manifest.
- ``GET /v1/weights/{digest}/{index}``: one of its pieces.

Status 404 means that the part is not here, and 503 that this reader is still downloading it. No lock is held
while a piece is sent, so its owner may overwrite the memory at any time. The receiver's checksum then fails.
"""

from __future__ import annotations

import contextlib
import mmap
import re
import socket
import threading
from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field

import torch

from lighthouse.common.addresses import join_address
from lighthouse.common.security import Security
from torchft_plus.core.state.donor.acceptor import Acceptor
from torchft_plus.core.state.donor.server import DEFAULT_TRANSFER_STALL_MS
from torchft_plus.core.state.donor.session import send_body, send_error
from torchft_plus.core.state.transport.http import Request, Stream, aligned_head
from torchft_plus.core.state.transport.listener import Listener
from torchft_plus.core.weights.manifest import Manifest

PATH = "/v1/weights/"
_REMEMBERED = 1024
_POLL_S = 0.2
"""How long a request waits for a piece that is still being downloaded. The reader then asks again."""


def allocate(size_bytes: int) -> torch.Tensor:
    """Return zeroed host memory for parts. Huge pages make its first use and its transfers cheaper."""
    pages = mmap.mmap(-1, max(1, size_bytes), flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with contextlib.suppress(OSError, AttributeError):  # not supported on this system
        pages.madvise(mmap.MADV_HUGEPAGE)
    return torch.frombuffer(pages, dtype=torch.uint8)[:size_bytes]


@dataclass(eq=False, slots=True)
class Part:
    """One rank's part of a version, in this process's memory."""

    digest: str
    encoded: bytes
    manifest: Manifest
    memory: torch.Tensor
    missing: set[int] = field(default_factory=set[int])
    """The pieces that have not been downloaded and verified yet."""
    sessions: set[object] = field(default_factory=set[object])
    """The open connections that have requested it."""

    def piece(self, index: int) -> memoryview:
        """Return the memory of a piece."""
        return self.memory.numpy().data[self.manifest.piece(index)]


class PartStore:
    """The parts that a process serves. Thread-safe."""

    def __init__(self) -> None:
        self.changed = threading.Condition()
        """Guards the parts' sets too. It is never held during I/O."""
        self.sent_bytes = 0
        self._parts: dict[str, Part] = {}
        self._withdrawn: deque[str] = deque(maxlen=_REMEMBERED)
        """Parts that are not worth waiting for."""
        self._more_coming = False

    def offer(self, parts: Iterable[Part] | None = None, more_coming: bool = False) -> None:
        """Serve ``parts`` from now on; None keeps the current ones. With ``more_coming``, requests wait for others."""
        with self.changed:
            if parts is not None:
                self._withdrawn.extend(self._parts)
                self._parts = {part.digest: part for part in parts}
            self._more_coming = more_coming
            self.changed.notify_all()

    def find(self, digest: str, index: int | None, session: object) -> Part | int:
        """Return the part if it has the piece ``index``, or else an HTTP status."""

        def ready() -> bool:
            return digest in self._parts and index not in self._parts[digest].missing

        def coming() -> bool:
            return self._more_coming and (digest in self._parts or digest not in self._withdrawn)

        with self.changed:
            self.changed.wait_for(lambda: ready() or not coming(), _POLL_S)
            if not ready():
                return 503 if coming() else 404
            self._parts[digest].sessions.add(session)
            return self._parts[digest]

    def release(self, session: object) -> None:
        """Record that a connection has ended."""
        with self.changed:
            for part in self._parts.values():
                part.sessions.discard(session)


class _Session:
    def __init__(self, stream: Stream, store: PartStore) -> None:
        self._stream = stream
        self._store = store

    def answer(self, request: Request, max_wait_ms: int) -> bool:
        match = re.fullmatch(PATH + r"([0-9a-f]{32})(?:/([0-9]{1,9}))?", request.path)
        if match is None or request.method != "GET":
            send_error(self._stream, 404, f"this port serves only GET {PATH}DIGEST", request.method != "HEAD")
            return False
        index = None if match[2] is None else int(match[2])
        part = self._store.find(match[1], index, self)
        if isinstance(part, int):
            send_error(self._stream, part, "it does not have this version", True)
        elif index is None:
            send_body(self._stream, part.encoded, "application/json", request)
        elif index >= len(part.manifest.checksums):
            send_error(self._stream, 416, f"the part has no piece {index}", True)
        else:
            piece = part.piece(index)
            self._stream.write([aligned_head(len(piece), self._stream.sent_bytes), piece])
            with self._store.changed:
                self._store.sent_bytes += len(piece)
        return True

    def close(self) -> None:
        self._store.release(self)


class WeightServer:
    """Serves a store on a free port of ``host``, to callers that have the read-only token.

    Raises:
        StateError: It cannot listen on ``host``.
    """

    def __init__(self, store: PartStore, host: str, security: Security) -> None:
        listener = Listener(host, 0, socket.SOMAXCONN)
        self.address = join_address(host, listener.port)
        self._acceptor = Acceptor(
            {self.address: listener},
            security.read_only(),
            lambda stream: _Session(stream, store),
            lambda: DEFAULT_TRANSFER_STALL_MS,
        )

    def close(self) -> None:
        """Stop serving, and disconnect all readers."""
        self._acceptor.close()
