"""A piece transport over NIXL's UCX backend: RDMA where available, otherwise shared memory or TCP.

The donor copies each piece into a registered ring buffer and sends the slot's address in the HTTP response; the
joiner reads the slot. A donor therefore never waits for a joiner inside the library, and no training tensor is
registered. The ring has room for all pieces that a joiner can have requested at once.
"""

from __future__ import annotations

import importlib
import secrets
import struct
import threading
import time
import weakref
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import numpy as np

from torchft_plus.core.state.model.manifest import PIECE_BYTES
from torchft_plus.core.state.transport.http import ProtocolError, Stream
from torchft_plus.core.state.transport.pieces import Seen
from torchft_plus.core.state.transport.stripes import MAX_STRIPE_PIECES, STRIPES_AHEAD

CANCELLED_READ_S = 2.0
"""The wait for NIXL's running read of a piece, when a download is cancelled. Then the read is abandoned. Over TCP, UCX may
then end the donor.
"""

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
        self._lock = threading.Lock()
        self._reader: Callable[[], _Agent | None] = lambda: None
        """The agent that this process's receiving channels share. It is freed with the last of them."""

    def offer(self, stream: Stream) -> tuple[_Channel, bytes]:
        with _as_os_error():
            agent = _Agent(serves=True)
            return _Channel(stream, agent, _SLOTS), agent.native.getLocalMD()

    def accept(self, stream: Stream, offer: bytes) -> _Channel:
        with _as_os_error():
            with self._lock:
                agent = self._reader() or _Agent(serves=False)
                self._reader = weakref.ref(agent)
            return _Channel(stream, agent, 1, agent.call("loadRemoteMD", offer))


class _Agent:
    """A NIXL agent, which is not thread-safe, and the rings that are registered with it."""

    def __init__(self, serves: bool) -> None:
        config = _nixl.nixlAgentConfig()
        config.useProgThread = serves
        config.pthrDelay = _IDLE_US
        self.lock = threading.Lock()
        self._rings: list[Any] = []
        """They live as long as the agent, because an abandoned read may still write to one."""
        self.native: Any = _nixl.nixlAgent(secrets.token_hex(8), config)
        self.native.createBackend("UCX", {})

    def __del__(self) -> None:
        self.native = None  # The agent must be freed before the rings.

    def new_ring(self, slots: int) -> Any:
        ring = np.empty((slots, PIECE_BYTES), np.uint8)
        with self.lock:
            self._rings.append(ring)
            self.native.registerMem(
                _nixl.nixlRegDList(_nixl.DRAM_SEG, [(ring.ctypes.data, ring.nbytes, 0, "")]), []
            )
        return ring

    def call(self, name: str, *arguments: object) -> Any:
        with self.lock:
            return getattr(self.native, name)(*arguments)


class _Channel:
    def __init__(self, stream: Stream, agent: _Agent, slots: int, peer: bytes = b"") -> None:
        self._stream = stream
        self._peer = peer
        self._agent: Any = agent
        self._ring = agent.new_ring(slots)
        self._sent = 0

    def body_bytes(self, size_bytes: int, pieces: int) -> int:
        return pieces * _ADDRESS.size

    def send(self, ahead: bytes, memory: Sequence[memoryview], seen: Seen | None) -> None:
        slot = self._ring[self._sent % _SLOTS]
        self._sent += 1
        for view, place in _places(memory, slot):
            np.copyto(place, np.asarray(view))
            if seen is not None:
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
        self._agent = None

    def _read(self, address: int, size_bytes: int) -> None:
        here, there = (
            _nixl.nixlXferDList(_nixl.DRAM_SEG, [(at, size_bytes, 0)])
            for at in (self._ring.ctypes.data, address)
        )
        request = self._agent.call("createXferReq", _nixl.NIXL_READ, here, there, self._peer, b"", [])
        started_s = time.monotonic()
        try:
            self._stream.check_wait(started_s)
            status = self._agent.call("postXferReq", request, b"")
            while status != _nixl.NIXL_SUCCESS:
                # Over TCP, an abandoned read can make UCX end the donor. So a cancelled fetch lets it finish.
                if time.monotonic() > started_s + CANCELLED_READ_S:
                    self._stream.check_wait(started_s)
                time.sleep(_POLL_S)  # The library has no blocking wait.
                status = self._agent.call("getXferStatus", request)
        finally:
            with suppress(OSError), _as_os_error():
                self._agent.call("releaseXferReq", request)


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
