"""Downloads one version from several sources at once, and verifies every piece."""

from __future__ import annotations

import heapq
import threading
import time
from collections import deque
from collections.abc import Sequence

import xxhash

from lighthouse.common.security import Security
from lighthouse.pb import lighthouse_pb2 as pb
from torchft_plus.core.state.transport.connection import Connection, DonorRefusal
from torchft_plus.core.state.transport.http import MAX_HEAD_BYTES, ProtocolError, request_head
from torchft_plus.core.weights.manifest import digest_of
from torchft_plus.core.weights.server import PATH, Part, PartStore

_MAX_MANIFEST_BYTES = 256 << 20
_NOT_YET = 503
_AHEAD = 2
"""Requests outstanding on a connection, so that the source is never idle."""
_PAUSE_S = 0.02


class Incomplete(Exception):
    """No source is left for some part of the version."""


class _Source(Connection):
    """A connection to a learner or to another reader."""

    def manifest(self, digest: str) -> bytes:
        self._stream.write([request_head("GET", PATH + digest, self._host)])
        data = bytes(self._answer(_MAX_MANIFEST_BYTES))
        if digest_of(data) != digest:
            raise ProtocolError("its manifest is not the published one")
        return data

    def ask(self, part: Part, index: int) -> None:
        self._stream.write([request_head("GET", f"{PATH}{part.digest}/{index}", self._host)])

    def receive(self, part: Part, index: int) -> None:
        memory = part.piece(index)
        checksum = xxhash.xxh3_128()
        self._begin_answer(200, len(memory))
        self._stream.expect(len(memory) - MAX_HEAD_BYTES)  # Some of the body came with the head.
        self._stream.read_into([memory], checksum.update)
        if checksum.hexdigest() != part.manifest.checksums[index]:
            raise ProtocolError("a piece failed its checksum, because it was overwritten or damaged")


class Download:
    """One attempt to download a version. Call ``manifest`` for each part, then ``fill``, and always ``close``.

    If the Lighthouse has named other readers, the learners are used only once those have failed or stalled.

    Args:
        reply: The Lighthouse's description of the version.
        security: The credentials for the sources.
        timeout_s: A source that sends nothing for this long is dropped.
    """

    def __init__(self, reply: pb.WeightsReply, security: Security, timeout_s: float) -> None:
        self._security = security
        self._timeout_s = timeout_s
        self._readers = list(reply.readers)
        self._learners = {learner.address: learner.digest for learner in reply.learners}
        self._connections: dict[str, _Source] = {}
        self._threads: dict[str, threading.Thread] = {}
        self._wanted: dict[Part, list[int]] = {}
        """For each part, a heap of the pieces that no connection has requested."""
        self._changed = threading.Condition()
        self._progress_s = time.monotonic()
        self._closed = False
        self.errors: dict[str, str] = {}
        """Why sources were dropped, by address."""
        self.received_bytes: dict[str, int] = {}

    def manifest(self, digest: str) -> bytes:
        """Return the verified manifest of a part. Raises Incomplete."""
        for address in (
            *self._readers,
            *(learner for learner, has in self._learners.items() if has == digest),
        ):
            if address not in self.errors:
                try:
                    return self._connect(address).manifest(digest)
                except (OSError, DonorRefusal) as error:
                    if not _is_not_yet(error):
                        self.errors[address] = self._describe(error)
        raise Incomplete

    def fill(self, parts: Sequence[Part], store: PartStore) -> None:
        """Download the missing pieces of ``parts``, which ``store`` serves meanwhile. Raises Incomplete."""
        self._wanted = {part: sorted(part.missing) for part in parts}
        self._changed = store.changed
        self._progress_s = time.monotonic()
        with self._changed:
            for address in self._readers:
                self._start(address)
            while lacking := [part.digest for part in parts if part.missing]:
                stalled_s = time.monotonic() - self._progress_s
                readers_left = any(address not in self.errors for address in self._readers)
                if not readers_left or stalled_s > self._timeout_s:
                    for address in self._learners:
                        self._start(address)
                    left = {
                        digest for address, digest in self._learners.items() if address not in self.errors
                    }
                    # Some part has no learner left, and the other readers have failed or stalled too.
                    if not left.issuperset(lacking) and (not readers_left or stalled_s > 3 * self._timeout_s):
                        raise Incomplete
                self._changed.wait(self._timeout_s / 8)

    def close(self) -> None:
        """End all connections. When this returns, nothing writes into the parts any more."""
        with self._changed:
            self._closed = True
            self._changed.notify_all()
            connections = list(self._connections.values())
        for connection in connections:
            connection.abort()
        for thread in self._threads.values():
            thread.join()  # Each of its waits has a deadline.
        for connection in self._connections.values():
            connection.close()

    def _describe(self, error: Exception) -> str:
        return (
            f"{error} (timeout_s is {self._timeout_s:g})" if isinstance(error, TimeoutError) else str(error)
        )

    def _connect(self, address: str) -> _Source:
        if address not in self._connections:
            source = _Source(address, round(1000 * self._timeout_s), self._security)
            with self._changed:
                self._connections[address] = source
                if self._closed:
                    raise ConnectionAbortedError("the download has ended")
            source.open()
        return self._connections[address]

    def _start(self, address: str) -> None:
        if address not in self._threads and address not in self.errors:
            thread = threading.Thread(
                target=self._work, args=(address,), name="weights-download", daemon=True
            )
            thread.start()
            self._threads[address] = thread

    def _work(self, address: str) -> None:
        parts = [
            candidate
            for candidate in self._wanted
            if self._learners.get(address, candidate.digest) == candidate.digest
        ]
        asked: deque[tuple[Part, int]] = deque()
        reason = "it has nothing more to send"
        try:
            source = self._connect(address)
            while True:
                while len(asked) < _AHEAD and (piece := self._take(parts, wait=not asked)) is not None:
                    asked.append(piece)
                    source.ask(*piece)
                if not asked:
                    return
                self._receive(address, source, asked)
        except (OSError, DonorRefusal) as error:
            reason = self._describe(error)
        finally:
            with self._changed:
                if not self._closed:
                    self.errors[address] = reason
                for part, index in asked:
                    heapq.heappush(self._wanted[part], index)
                self._changed.notify_all()

    def _take(self, parts: Sequence[Part], wait: bool) -> tuple[Part, int] | None:
        """Take the lowest piece, so that all readers download in the same order and can pass pieces on at once."""
        with self._changed:
            while not self._closed:
                if open_parts := [part for part in parts if self._wanted[part]]:
                    part = min(open_parts, key=lambda candidate: self._wanted[candidate][0])
                    return part, heapq.heappop(self._wanted[part])
                if not wait:
                    break
                self._changed.wait()
        return None

    def _receive(self, address: str, source: _Source, asked: deque[tuple[Part, int]]) -> None:
        part, index = asked[0]
        try:
            source.receive(part, index)
        except DonorRefusal as error:
            if not _is_not_yet(error):
                raise
            with self._changed:
                heapq.heappush(self._wanted[part], asked.popleft()[1])
                self._changed.notify_all()
            time.sleep(_PAUSE_S)  # Let a faster source take the piece.
            return
        with self._changed:
            part.missing.discard(asked.popleft()[1])
            self.received_bytes[address] = self.received_bytes.get(address, 0) + len(part.piece(index))
            self._progress_s = time.monotonic()
            self._changed.notify_all()


def _is_not_yet(error: Exception) -> bool:
    return isinstance(error, DonorRefusal) and error.status == _NOT_YET
