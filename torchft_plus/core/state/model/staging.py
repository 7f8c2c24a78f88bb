"""Staging of accelerator memory through pinned host buffers, for sending and receiving.

Copies run on separate streams. The work that training has queued may take a whole step, and a copy should wait only
for the part that it depends on.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch

from torchft_plus.core.device.threads import map_on_helpers, side_stream
from torchft_plus.core.state.model.copies import batches, copy_on_host
from torchft_plus.core.state.model.memory import lies_on_host

RING_BUFFERS = 4
RING_BUFFER_BYTES = 4 << 20


def pinned(size_bytes: int) -> torch.Tensor:
    """Allocate pinned host memory, falling back to pageable memory."""
    try:
        return torch.empty(size_bytes, dtype=torch.uint8, pin_memory=True)
    except RuntimeError:  # no pinned allocator, or too much memory is already pinned
        return torch.empty(size_bytes, dtype=torch.uint8)


class Bytes:
    """Memory of a tensor.

    Args:
        tensor: 1-D, uint8.
    """

    __slots__ = ("_address", "_view", "tensor")

    def __init__(self, tensor: torch.Tensor) -> None:
        self.tensor = tensor
        self._view: memoryview | torch.Tensor = tensor
        self._address = -1

    def between(self, first: int, last: int) -> memoryview | torch.Tensor:
        """Return a view of bytes ``[first, last)``: a memoryview for host memory, or a tensor on an accelerator."""
        address = self.tensor.data_ptr()
        if address != self._address:  # ``share_memory_`` moves a tensor's memory and frees where it was
            self._view = self.tensor.numpy().data if lies_on_host(self.tensor) else self.tensor
            self._address = address
        return self._view[first:last]


Span = tuple[Bytes, int, int]
"""A byte range of one tensor: its memory and ``[first, last)``."""


class CopyStream:
    """A stream of an accelerator for copies from and to pinned memory."""

    def __init__(self, device: torch.device) -> None:
        self._stream = side_stream(device, "state copies")
        self._done = torch.cuda.Event(blocking=True)

    def follow(self, events: Sequence[torch.Event]) -> None:
        """Make later copies wait for ``events``."""
        for event in events:
            event.wait(self._stream)

    def copy(self, target: torch.Tensor, source: torch.Tensor) -> None:
        """Start an asynchronous copy."""
        with torch.cuda.stream(self._stream):
            target.copy_(source, non_blocking=True)
        self._done.record(self._stream)

    def wait(self) -> None:
        """Block until all copies started on this stream have finished."""
        self._done.synchronize()


class _Buffer:
    """A pinned buffer in which accelerator tensors are staged back to back. Not thread-safe."""

    def __init__(self) -> None:
        self._host: torch.Tensor | None = None
        self._streams: dict[torch.device, CopyStream] = {}

    def reserve(self, tensors: Sequence[torch.Tensor]) -> list[torch.Tensor]:
        """Return a slice of the buffer for each tensor. This reuses the memory that the previous call returned."""
        size_bytes = sum(map(len, tensors))
        if self._host is None or len(self._host) < size_bytes:
            self._host = pinned(size_bytes)
        return list(self._host[:size_bytes].split([len(tensor) for tensor in tensors]))

    def stream(self, device: torch.device, after: Sequence[torch.Event]) -> CopyStream:
        """Return the copy stream of ``device``. A newly created stream first waits for ``after``."""
        if device not in self._streams:
            self._streams[device] = CopyStream(device)
            self._streams[device].follow(after)
        return self._streams[device]

    def wait(self) -> None:
        """Block until all copies have finished."""
        for stream in self._streams.values():
            stream.wait()


@dataclass(frozen=True, slots=True)
class Staged:
    """A piece that is being copied to host memory."""

    _memory: list[memoryview]
    _buffer: _Buffer | None = None
    is_whole_copy: bool = False
    """Whether all of the piece is copied, so that no later write can tear it."""

    @property
    def is_copy(self) -> bool:
        """Whether any part of the piece is copied from an accelerator."""
        return self._buffer is not None

    def wait(self) -> list[memoryview]:
        """Wait for the copy, and return the piece's bytes in order."""
        if self._buffer is not None:
            self._buffer.wait()
        return self._memory


class SendStaging:
    """A donor's double buffer, for the piece being sent and the next one. Not thread-safe."""

    def __init__(self) -> None:
        self._buffers = deque([_Buffer(), _Buffer()])

    def begin(self, spans: Sequence[Span], written: Sequence[torch.Event]) -> Staged:
        """Start copying a piece to the host, reusing the buffer of the piece before the previous one.

        Args:
            spans: The byte ranges to send.
            written: Events that complete once the accelerators have written those bytes.
        """
        parts = [memory.between(first, last) for memory, first, last in spans]
        there = [part for part in parts if isinstance(part, torch.Tensor)]
        if not there:
            return Staged([part for part in parts if isinstance(part, memoryview)])
        self._buffers.rotate()
        buffer = self._buffers[0]
        places = iter(buffer.reserve(there))
        views: list[memoryview] = []
        for part in parts:
            if isinstance(part, memoryview):
                views.append(part)
                continue
            stream = buffer.stream(part.device, ())
            host = next(places)
            stream.follow(written)
            stream.copy(host, part)
            views.append(host.numpy().data)
        return Staged(views, buffer, len(there) == len(parts))


def copy_to_pinned(sources: Sequence[torch.Tensor], written: Sequence[torch.Event]) -> list[torch.Tensor]:
    """Copy accelerator bytes to new pinned memory on a side stream, after ``written``. Blocks until done."""
    buffer = _Buffer()
    targets = buffer.reserve(sources)
    for target, source in zip(targets, sources, strict=True):
        buffer.stream(source.device, written).copy(target, source)
    buffer.wait()
    return targets


def copy_through_ring(
    targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor], written: Sequence[torch.Event]
) -> None:
    """Copy accelerator bytes to pageable ``targets`` through a few pinned buffers, after ``written``. Blocks until done.

    Pinning as much memory would delay the kernels of other threads, and torch would keep it afterwards. Each buffer has
    its own thread, because the page faults in the targets take most of the time.
    """
    parts = [
        pair
        for target, source in zip(targets, sources, strict=True)
        for pair in zip(target.split(RING_BUFFER_BYTES), source.split(RING_BUFFER_BYTES), strict=True)
    ]
    ring = deque(_Buffer() for _ in range(RING_BUFFERS))

    def copy(batch: tuple[int, ...]) -> None:
        buffer = ring.pop()
        there = [parts[index][1] for index in batch]
        places = buffer.reserve(there)
        for place, source in zip(places, there, strict=True):
            buffer.stream(source.device, written).copy(place, source)
        buffer.wait()
        copy_on_host([parts[index][0] for index in batch], places)
        ring.append(buffer)

    sizes_bytes = ((index, len(source)) for index, (_, source) in enumerate(parts))
    map_on_helpers(copy, list(batches(sizes_bytes, RING_BUFFER_BYTES)), RING_BUFFERS, "state")


class ReceiveStaging:
    """The receive buffers of one connection. Not thread-safe.

    Host tensors are received in place. Accelerator tensors are received into pinned memory, and copied to the
    device once the piece is verified.

    Args:
        spans: Maps a range ``[start, end)`` of the data to its destination spans, in order and without empty ones.
        ready: Events that complete once the accelerators' memory may be written.
    """

    def __init__(
        self,
        spans: Callable[[int, int], list[Span]],
        ready: Sequence[torch.Event],
    ) -> None:
        self._spans = spans
        self._ready = ready
        self._free: deque[_Buffer] = deque()
        self._begun: deque[tuple[_Buffer | None, list[tuple[torch.Tensor, torch.Tensor]]]] = deque()
        """Pieces that are not settled yet: each one's buffer, and the (destination, source) copies that settling starts."""

    def memory(self, start: int, end: int) -> list[memoryview]:
        """Return the memory in which to receive the piece ``[start, end)`` of the data."""
        parts = [memory.between(first, last) for memory, first, last in self._spans(start, end)]
        there = [part for part in parts if isinstance(part, torch.Tensor)]
        if not there:
            self._begun.append((None, []))
            return [part for part in parts if isinstance(part, memoryview)]
        buffer = self._free.popleft() if self._free else _Buffer()
        buffer.wait()
        places = buffer.reserve(there)
        self._begun.append((buffer, list(zip(there, places, strict=True))))
        rest = iter(places)
        return [part if isinstance(part, memoryview) else next(rest).numpy().data for part in parts]

    def settle(self, intact: bool) -> None:
        """Finish the oldest pending piece. If it is ``intact``, start copying it to its destination."""
        buffer, moves = self._begun.popleft()
        if buffer is None:
            return
        if intact:
            for target, host in moves:
                buffer.stream(target.device, self._ready).copy(target, host)
        self._free.append(buffer)

    def abandon(self) -> None:
        """Discard all pending pieces."""
        while self._begun:
            self.settle(intact=False)

    def finish(self) -> None:
        """Discard pending pieces, and wait until all settled ones have reached their destination."""
        self.abandon()
        for buffer in self._free:
            buffer.wait()
