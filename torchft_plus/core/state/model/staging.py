"""Staging of accelerator memory through pinned host buffers, for sending and receiving.

Copies run on separate streams. The work that training has queued may take a whole step, and a copy should wait only
for the part that it depends on.

All connections share the GIL with training, so a piece is copied by one call, however many tensors it has, and the
socket sees them as one buffer. torch keeps the pinned memory of a buffer, and the next download reuses it.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

import torch

from torchft_plus.core.device.threads import map_on_helpers, side_stream
from torchft_plus.core.state.model.copies import batches, copy_on_host
from torchft_plus.core.state.model.memory import lies_on_host

RING_BUFFERS = 4
RING_BUFFER_BYTES = 4 << 20
RECEIVE_BUFFERS = 3
"""One piece is arriving, the one before it awaits its checksum, and a third is being copied to the device."""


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

    __slots__ = ("_address", "_size_bytes", "_view", "tensor")

    def __init__(self, tensor: torch.Tensor) -> None:
        self.tensor = tensor
        self._view: memoryview | torch.Tensor = tensor
        self._size_bytes = tensor.nbytes
        self._address = -1

    def between(self, first: int, last: int) -> memoryview | torch.Tensor:
        """Return a view of bytes ``[first, last)``: a memoryview for host memory, or a tensor on an accelerator."""
        address = self.tensor.data_ptr()
        if address != self._address:  # ``share_memory_`` moves a tensor's memory and frees where it was
            self._view = self.tensor.numpy().data if lies_on_host(self.tensor) else self.tensor
            self._address = address
        return self._view if last - first == self._size_bytes else self._view[first:last]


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

    def copy(self, targets: list[torch.Tensor], sources: list[torch.Tensor]) -> None:
        """Start asynchronous copies."""
        index = self._stream.device_index
        # ``torch.cuda.stream`` would hold the GIL several times as long as the rest of this call.
        with torch.cuda.device(index):
            previous = torch.cuda.current_stream(index)
            torch.cuda.set_stream(self._stream)
            try:
                torch._foreach_copy_(targets, sources, non_blocking=True)  # pyright: ignore[reportPrivateUsage]
            finally:
                torch.cuda.set_stream(previous)
        self._done.record(self._stream)

    def wait(self) -> None:
        """Block until all copies started on this stream have finished."""
        self._done.synchronize()


class _Copy(NamedTuple):
    """Bytes on accelerators, and their places in a pinned buffer."""

    on_device: list[torch.Tensor]
    on_host: list[torch.Tensor]


class _Buffer:
    """A pinned buffer in which accelerator tensors are staged back to back. Not thread-safe."""

    def __init__(self) -> None:
        self._host: torch.Tensor | None = None
        self._view = memoryview(b"")
        self._streams: dict[torch.device, CopyStream] = {}
        # The events that each device's stream has last been told to follow.
        self._followed: dict[torch.device, Sequence[torch.Event]] = {}

    def reserve(self, tensors: Sequence[torch.Tensor]) -> _Copy:
        """Find a place in the buffer for each tensor. This reuses the memory that the previous call returned."""
        sizes_bytes = [tensor.nbytes for tensor in tensors]
        size_bytes = sum(sizes_bytes)
        if self._host is None or len(self._view) < size_bytes:
            self._host = pinned(size_bytes)
            self._view = self._host.numpy().data
        if sizes_bytes == [len(self._view)]:
            return _Copy(list(tensors), [self._host])
        *places, _ = self._host.split_with_sizes([*sizes_bytes, len(self._view) - size_bytes])
        return _Copy(list(tensors), places)

    def views(self, parts: Sequence[memoryview | torch.Tensor]) -> list[memoryview]:
        """Return the host memory of ``parts``, whose tensors were reserved last. Adjacent tensors share one view."""
        views: list[memoryview] = []
        start = 0
        for _, run in groupby(parts, type):
            alike = list(run)
            on_host = [part for part in alike if isinstance(part, memoryview)]
            if on_host:
                views += on_host
                continue
            end = start + sum(part.nbytes for part in alike)
            views.append(self._view[start:end])
            start = end
        return views

    def copy_to_host(self, copy: _Copy, after: Sequence[torch.Event]) -> None:
        """Start copying into the buffer, once the events ``after`` have completed."""
        for device, part in _by_device(copy).items():
            self._stream(device, after).copy(part.on_host, part.on_device)

    def copy_to_device(self, copy: _Copy, after: Sequence[torch.Event]) -> None:
        """Start copying out of the buffer, once the events ``after`` have completed."""
        for device, part in _by_device(copy).items():
            self._stream(device, after).copy(part.on_device, part.on_host)

    def _stream(self, device: torch.device, after: Sequence[torch.Event]) -> CopyStream:
        if device not in self._streams:
            self._streams[device] = CopyStream(device)
        if self._followed.get(device) is not after:
            self._streams[device].follow(after)
            self._followed[device] = after
        return self._streams[device]

    def wait(self) -> None:
        """Block until all copies have finished."""
        for stream in self._streams.values():
            stream.wait()


def _by_device(copy: _Copy) -> dict[torch.device, _Copy]:
    parts: defaultdict[torch.device, _Copy] = defaultdict(lambda: _Copy([], []))
    for tensor, place in zip(copy.on_device, copy.on_host, strict=True):
        part = parts[tensor.device]
        part.on_device.append(tensor)
        part.on_host.append(place)
    return parts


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
        buffer.copy_to_host(buffer.reserve(there), written)
        return Staged(buffer.views(parts), buffer, len(there) == len(parts))


def copy_to_pinned(sources: Sequence[torch.Tensor], written: Sequence[torch.Event]) -> list[torch.Tensor]:
    """Copy accelerator bytes to new pinned memory on a side stream, after ``written``. Blocks until done."""
    buffer = _Buffer()
    copy = buffer.reserve(sources)
    buffer.copy_to_host(copy, written)
    buffer.wait()
    return copy.on_host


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
        staged = buffer.reserve([parts[index][1] for index in batch])
        buffer.copy_to_host(staged, written)
        buffer.wait()
        copy_on_host([parts[index][0] for index in batch], staged.on_host)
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
        # The buffers in the order of their reuse. At most two pieces are pending, so the first has been settled.
        self._ring = deque(_Buffer() for _ in range(RECEIVE_BUFFERS))
        self._begun: deque[tuple[_Buffer, _Copy] | None] = deque()
        """Pieces that are not settled yet: each one's buffer and the copy that settling starts, or None on the host."""

    def memory(self, start: int, end: int) -> list[memoryview]:
        """Return the memory in which to receive the piece ``[start, end)`` of the data."""
        parts = [memory.between(first, last) for memory, first, last in self._spans(start, end)]
        there = [part for part in parts if isinstance(part, torch.Tensor)]
        if not there:
            self._begun.append(None)
            return [part for part in parts if isinstance(part, memoryview)]
        buffer = self._ring[0]
        self._ring.rotate(-1)
        buffer.wait()
        self._begun.append((buffer, buffer.reserve(there)))
        return buffer.views(parts)

    def settle(self, intact: bool) -> None:
        """Finish the oldest pending piece. If it is ``intact``, start copying it to its destination."""
        begun = self._begun.popleft()
        if begun is not None and intact:
            buffer, copy = begun
            buffer.copy_to_device(copy, self._ready)

    def abandon(self) -> None:
        """Discard all pending pieces."""
        self._begun.clear()

    def finish(self) -> None:
        """Discard pending pieces, and wait until all settled ones have reached their destination."""
        self.abandon()
        for buffer in self._ring:
            buffer.wait()
