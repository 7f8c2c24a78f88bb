"""A piece transport over NIXL's UCX backend: RDMA where available, otherwise shared memory or TCP.

The donor copies each piece into a registered ring buffer and sends the slot's address in the HTTP response; the
joiner reads the slot. A donor therefore never waits for a joiner inside the library, and no training tensor is
registered. The ring has room for all pieces that a joiner can have requested at once.
"""

from __future__ import annotations

import importlib
import secrets
import struct
import time
from collections.abc import Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np

from torchft_plus.state.model.manifest import PIECE_BYTES
from torchft_plus.state.transport.http import ProtocolError, Stream
from torchft_plus.state.transport.pieces import Seen
from torchft_plus.state.transport.stripes import MAX_STRIPE_PIECES, STRIPES_AHEAD

# The class nixl_agent has no way to let its progress thread sleep, and would take a core from the donor.
_nixl: Any = importlib.import_module("nixl._bindings")

_SLOTS = STRIPES_AHEAD * MAX_STRIPE_PIECES
_ADDRESS = struct.Struct("<Q")
_IDLE_US = 100_000
_POLL_S = 0.00005


class Transport:
    """A ``PieceTransport``."""

    name = "nixl"

    def __init__(self) -> None:
        # The first agent loads the plugins, which takes half a second. That is better spent now than in a donor's step.
        with _as_os_error():
            _nixl.nixlAgent("probe", _nixl.nixlAgentConfig()).createBackend("UCX", {})

    def offer(self, stream: Stream) -> tuple[_Channel, bytes]:
        with _as_os_error():
            channel = _Channel(stream, _SLOTS)
            return channel, channel.agent.getLocalMD()

    def accept(self, stream: Stream, offer: bytes) -> _Channel:
        with _as_os_error():
            channel = _Channel(stream, 1)
            channel.peer = channel.agent.loadRemoteMD(offer)
            return channel


class _Channel:
    def __init__(self, stream: Stream, slots: int) -> None:
        self._stream = stream
        self._ring = np.empty((slots, PIECE_BYTES), np.uint8)
        self._sent = 0
        config = _nixl.nixlAgentConfig()
        config.useProgThread, config.pthrDelay = slots > 1, _IDLE_US
        self.peer = b""
        self.agent: Any = _nixl.nixlAgent(secrets.token_hex(8), config)
        self.agent.createBackend("UCX", {})
        region = (self._ring.ctypes.data, self._ring.nbytes, 0, "")
        self.agent.registerMem(_nixl.nixlRegDList(_nixl.DRAM_SEG, [region]), [])

    def body_bytes(self, size_bytes: int, pieces: int) -> int:
        return pieces * _ADDRESS.size

    def send(self, ahead: bytes, memory: Sequence[memoryview], seen: Seen) -> None:
        slot = self._ring[self._sent % _SLOTS]
        self._sent += 1
        for view, place in _places(memory, slot):
            np.copyto(place, np.asarray(view))
            seen(place.data)
        self._stream.write([ahead, _ADDRESS.pack(slot.ctypes.data)])

    def receive(self, ahead: Sequence[memoryview], memory: Sequence[memoryview], seen: Seen) -> None:
        self._stream.read_into(ahead, seen)
        (address,) = _ADDRESS.unpack(self._stream.read(_ADDRESS.size))
        with _as_os_error():
            self._read(address, sum(map(len, memory)))
        for view, place in _places(memory, self._ring[0]):
            np.copyto(np.asarray(view), place)
            seen(view)

    def close(self) -> None:
        self.agent = None  # The agent must be freed before the ring.

    def _read(self, address: int, size_bytes: int) -> None:
        here, there = (
            _nixl.nixlXferDList(_nixl.DRAM_SEG, [(at, size_bytes, 0)])
            for at in (self._ring.ctypes.data, address)
        )
        request = self.agent.createXferReq(_nixl.NIXL_READ, here, there, self.peer, b"", [])
        started_s = time.monotonic()
        try:
            status = self.agent.postXferReq(request, b"")
            while status != _nixl.NIXL_SUCCESS:
                self._stream.check_wait(started_s)
                time.sleep(_POLL_S)  # The library has no blocking wait.
                status = self.agent.getXferStatus(request)
        finally:
            with suppress(OSError), _as_os_error():
                self.agent.releaseXferReq(request)


def _places(memory: Sequence[memoryview], slot: Any) -> Iterator[tuple[memoryview, Any]]:
    offset = 0
    for view in memory:
        yield view, slot[offset : offset + len(view)]
        offset += len(view)


@contextmanager
def _as_os_error() -> Generator[None]:
    try:
        yield
    except OSError:
        raise
    except Exception as error:  # The library's errors have no common base.
        raise ProtocolError(f"nixl: {error}") from error
