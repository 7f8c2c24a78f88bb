"""Immutable snapshots of the state, and the pins and holds that keep them. No sockets.

A snapshot starts as references to live tensors. Just before the training thread modifies them (``before_update``),
the snapshot copies what its readers still need and releases the rest (``snapshot_memory``). Training never waits for
a reader.

The copy starts in the background while ``finish_step`` waits for the other groups, and works backward, because readers
start at the front. Copying in ``start_step`` would waste memory, since readers may finish during the backward pass.
Huge pages were slower, and freeing the copies gradually did not shorten any step. A joiner with more than two donors
begins by releasing what it will fetch from the others (``joiner.shares``), so each copies only a part.

If a script modifies a tensor within the step, the snapshot is dropped, and for the next minute the donor copies such
tensors at every boundary. The manifest's digest catches writes that version counters miss.
"""

from __future__ import annotations

from collections.abc import Generator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from threading import Condition, Lock

import torch

from lighthouse.common.messages import Head
from torchft_plus.core.state.donor.ranges import RangeSet
from torchft_plus.core.state.donor.snapshot_memory import Piece, SnapshotMemory
from torchft_plus.core.state.model.checksums import (
    Hasher,
    Range,
    checksums_from,
    for_each_range,
    ranges_of,
    shared_indices,
    state_digest,
    unshared_indices,
)
from torchft_plus.core.state.model.gc_pause import gc_paused
from torchft_plus.core.state.model.manifest import Manifest, head_name, safetensors_header
from torchft_plus.core.state.model.segments import segments_of, with_batches_last
from torchft_plus.core.state.model.snapshot import Snapshot

_MAX_READERS = 256
_NO_BYTES = torch.empty(0, dtype=torch.uint8, device="cpu")


@dataclass(slots=True)
class Pin:
    """Keeps a snapshot for readers that are expected, or that have connected and not yet released all of it."""

    expected: int
    """How many readers were announced. Until as many have connected, every byte is needed."""
    deadline: float
    """Time on the store's clock at which the pin expires, unless a reader makes a request first."""
    released: dict[str, RangeSet] = field(default_factory=dict[str, RangeSet])
    """What each reader has received and verified."""

    def needs(self, start: int, end: int) -> bool:
        """Return whether a reader may still request bytes ``[start, end)`` of the data."""
        if len(self.released) < self.expected:
            return True
        return any(not ranges.covers(start, end) for ranges in self.released.values())


@dataclass(slots=True, eq=False)
class Hold:
    """The range ``[start, end)`` that a response in progress still needs. Holds are compared by identity."""

    start: int
    end: int


class ServedSnapshot:
    """The state at one head. The methods for readers require the lock ``changed``, except for ``hold``.

    Args:
        head: The head that the state belongs to.
        snapshot: The registry's ``Snapshot``, just taken on the training thread.
        signature: The registry's signature.
        changed: The store's lock.
        block: Preallocated memory for the copies, if any.
        moves: Tensors that change outside optimizer steps, for the manifest.
    """

    def __init__(
        self,
        head: Head,
        snapshot: Snapshot,
        signature: dict[str, str],
        changed: Condition,
        block: torch.Tensor | None = None,
        moves: Mapping[str, str] | None = None,
    ) -> None:
        self.head = head
        self.pin: Pin | None = None
        """The store's pin for this head, if it has one. Only the store sets it."""
        self.copies_ahead = False
        """Whether the store has started a thread for ``copy_ahead``."""
        self._changed = changed
        snapshot = with_batches_last(snapshot)
        self.specs = snapshot.specs()
        self._segments = segments_of(self.specs)
        self.memory = SnapshotMemory(
            head_name(head), self._segments, snapshot.entries, self.needs, changed, block
        )
        # One for each response in progress.
        self._holds: list[Hold] = []
        self._values = snapshot.values
        self._trees = snapshot.trees
        self._signature = signature
        self._moves = dict(moves or {})
        self._attributes = snapshot.attributes
        # Both are computed by the first reader that asks, so the training thread does not pay for them.
        self._header: bytes | None = None
        self._manifest: bytes | None = None
        self._manifest_lock = Lock()

    @property
    def size_bytes(self) -> int:
        """Size of the data."""
        return self.specs[-1].end if self.specs else 0

    # --- what readers are sent ---

    def header(self) -> bytes:
        """Return the header of the safetensors file, computing it on first use. Safe to call from any thread."""
        if self._header is None:
            self._header = safetensors_header(self.head, self.specs)
        return self._header

    def manifest(self) -> bytes:
        """Return the manifest as JSON, computing it on first use.

        Do not call this on the training thread, which would block on the digest.

        Raises:
            StateError: Part of the snapshot was already released.
        """
        with self._manifest_lock:
            if self._manifest is None:
                self._manifest = self._encode_manifest(self._checksums(shared_indices(self._segments)))
            return self._manifest

    @gc_paused()
    def _encode_manifest(self, checksums: dict[int, str]) -> bytes:
        return Manifest(
            self.head,
            self._signature,
            self.specs,
            len(self.header()),
            self._values,
            self._trees,
            state_digest(checksums),
            self._moves,
            tuple(checksums.get(index, "") for index in range(len(self._segments))),
            self._attributes,
        ).to_bytes()

    def bytes_between(self, start: int, end: int) -> torch.Tensor:
        """Return bytes of one segment without a copy, for use on this thread's stream. Acquires the lock itself.

        Raises:
            StateError: The bytes were released or lost.
        """
        with self._changed:
            piece = self.memory.read(start, end, copy=False)
        for event in piece.written:
            event.wait()
        ((memory, first, last),) = piece.spans
        return memory.tensor[first:last]

    def unshared_digest(self) -> bytes:
        """Return the digest of the segments that the manifest's digest leaves out. Not for the training thread."""
        return bytes.fromhex(state_digest(self._checksums(unshared_indices(self._segments))))

    def _checksums(self, indices: Sequence[int]) -> dict[int, str]:
        """Return the checksums of some segments, read in place with one wait for the accelerator.

        A range that training took back while it was read is read again. By then it is a copy, which cannot change.
        """
        hasher = Hasher()
        ranges = ranges_of(self._segments, indices)
        unread = ranges
        # The ranges that the hasher has only queued. Whether they were intact is known after ``hasher.finish``.
        queued: dict[Range, Piece] = {}
        torn: list[Range] = []
        # The events that this thread's stream already follows. Only this thread reads an accelerator's ranges.
        followed: set[torch.Event] = set()

        def add(key: Range) -> None:
            index, start, end = key
            segment = self._segments[index]
            with self._changed:
                piece = self.memory.read(segment.offset + start, segment.offset + end, copy=False)
            if segment.device != "cpu" and not followed.issuperset(piece.written):
                for event in piece.written:
                    event.wait()
                followed.update(piece.written)
            data = next((memory.tensor[first:last] for memory, first, last in piece.spans), _NO_BYTES)
            is_hashed = hasher.add(key, data, segment.device)
            if not is_hashed:
                queued[key] = piece
            elif not self._is_intact(piece):
                torn.append(key)

        while unread:
            for_each_range(add, unread, lambda index: self._segments[index].device == "cpu")
            hasher.finish()
            unread = torn + [key for key, piece in queued.items() if not self._is_intact(piece)]
            queued.clear()
            torn.clear()
        return checksums_from(ranges, hasher.finish())

    def _is_intact(self, piece: Piece) -> bool:
        with self._changed:
            return self.memory.is_intact(piece)

    # --- what readers still need ---

    def add_reader(self, reader: str) -> None:
        """Add a reader. The snapshot is kept until the reader has released everything or the pin expires."""
        if self.pin is not None and len(self.pin.released) < _MAX_READERS:
            self.pin.released.setdefault(reader, RangeSet())

    def count_readers(self) -> int:
        """Return how many readers are expected or have connected."""
        return 0 if self.pin is None else max(self.pin.expected, len(self.pin.released))

    @contextmanager
    def hold(self, start: int, end: int) -> Generator[Hold]:
        """Keep the unsent part of a response while it is being sent. Acquires the lock itself."""
        hold = Hold(start, end)
        with self._changed:
            self._holds.append(hold)
        try:
            yield hold
        finally:
            with self._changed:
                self._holds.remove(hold)

    def release(self, reader: str, start: int, end: int) -> None:
        """Record that ``reader`` has verified data bytes ``[start, end)`` and will not request them again."""
        if self.pin is not None and reader in self.pin.released:
            self.pin.released[reader].add(start, end)

    def is_held(self) -> bool:
        """Return whether a response is being sent."""
        return bool(self._holds)

    def is_wanted(self) -> bool:
        """Return whether a response is being sent, or a reader may still request some of the data."""
        if self.is_held():
            return True
        return self.pin is not None and self.pin.needs(0, self.size_bytes)

    def needs(self, start: int, end: int) -> bool:
        """Return whether a reader may still need data bytes ``[start, end)``."""
        if self.pin is not None and self.pin.needs(start, end):
            return True
        return any(hold.start < end and start < hold.end for hold in self._holds)
