"""The checksums of a snapshot's segments, by which a joiner verifies its state and skips what it already holds.

A wrong skip would go unnoticed, so these are stronger than the sentinel's digests. On the host, a range of bytes is
hashed with xxh3_128. On an accelerator, each megabyte is reduced to two independent 64-bit sums (``chunk_sums``), and
the host hashes those. Two different tensors have the same checksum with a probability of at most about 2^-64.

A checksum begins with a *probe*, which covers only the segment's first bytes. It lets a joiner dismiss a trained
tensor without reading all of it.
"""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence

import torch
import xxhash

from torchft_plus.core.device.threads import map_on_helpers
from torchft_plus.core.state.model.batched_sums import batched_sums, chunks_in
from torchft_plus.core.state.model.digest import WORD_BYTES
from torchft_plus.core.state.model.segments import Segment

PROBE_BYTES = 64 << 10
_PROBE_HASH_BYTES = 4
_HOST_RANGE_BYTES = 4 << 20
_DEVICE_RANGE_BYTES = 64 << 20
_BATCH_BYTES = 1 << 30
_BATCH_RANGES = 1024
"""An accelerator sums this much at a time, while the host collects the next ranges."""
_BATCH_COPIED_BYTES = 4 << 20
"""A batch also ends once this much of it needs a copy on the accelerator, because it is on the host or unaligned."""
_STACKED_BYTES = 3 << 20
"""Small, because a donor computes its checksums while its step may be at the peak of its memory."""
_MOST_THREADS = 4
_LEAST_BYTES_A_THREAD = 16 << 20

Range = tuple[int, int, int]
"""The index of a segment, and the bytes ``[first, last)`` within it."""


def ranges_of(segments: Sequence[Segment], indices: Iterable[int]) -> list[Range]:
    """Return the ranges that are hashed for the checksums of these segments. Each segment's first is its probe."""
    ranges: list[Range] = []
    for index in indices:
        size_bytes = segments[index].size_bytes
        step = _HOST_RANGE_BYTES if segments[index].device == "cpu" else _DEVICE_RANGE_BYTES
        starts = [0, *range(PROBE_BYTES, size_bytes, step)]
        ranges += [(index, *pair) for pair in zip(starts, [*starts[1:], size_bytes], strict=True)]
    return ranges


def for_each_range(
    call: Callable[[Range], None], ranges: Sequence[Range], on_host: Callable[[int], bool]
) -> None:
    """Call ``call`` with each range: on several threads for the segments ``on_host``, and on this one for the others."""
    host_ranges = [(index, first, last) for index, first, last in ranges if on_host(index)]
    for index, first, last in ranges:
        if not on_host(index):
            call((index, first, last))
    size_bytes = sum(last - first for _, first, last in host_ranges)
    threads = min(_MOST_THREADS, os.cpu_count() or 1, size_bytes // _LEAST_BYTES_A_THREAD)
    map_on_helpers(call, host_ranges, threads, "state")


class _DeviceSums:
    """Collects the ranges on one device, and queues their sums in batches. Used by one thread."""

    def __init__(self) -> None:
        # Each range so far, and its number of sums in a lane.
        self._chunks: list[tuple[Range, int]] = []
        # For each batch that is queued, a matrix with a row for each lane.
        self._sums: list[torch.Tensor] = []
        self._batch: list[torch.Tensor] = []
        self._batch_bytes = 0
        self._copied_bytes = 0

    def add(self, key: Range, data: torch.Tensor, is_upload: bool) -> None:
        size_bytes = data.nbytes
        self._chunks.append((key, chunks_in(size_bytes)))
        self._batch.append(data)
        self._batch_bytes += size_bytes
        if is_upload or data.data_ptr() % WORD_BYTES:
            self._copied_bytes += size_bytes
        is_full = self._batch_bytes >= _BATCH_BYTES or len(self._batch) >= _BATCH_RANGES
        if is_full or self._copied_bytes >= _BATCH_COPIED_BYTES:
            self._queue_batch()

    def _queue_batch(self) -> None:
        self._sums.append(torch.stack([batched_sums(self._batch, lane, _STACKED_BYTES) for lane in (0, 1)]))
        self._batch = []
        self._batch_bytes = 0
        self._copied_bytes = 0

    def hashes(self) -> dict[Range, bytes]:
        """Wait for the device, and return the last hash of each range."""
        if self._batch:
            self._queue_batch()
        sums = torch.cat(self._sums, dim=1).cpu().numpy()
        hashes: dict[Range, bytes] = {}
        start = 0
        for key, chunks in self._chunks:
            hashes[key] = xxhash.xxh3_128_digest(sums[:, start : start + chunks].tobytes())
            start += chunks
        return hashes


class Hasher:
    """Hashes ranges of bytes. An accelerator's work is only queued, and ``finish`` reads all its results at once."""

    def __init__(self) -> None:
        self._hashes: dict[Range, bytes] = {}
        self._queued: defaultdict[torch.device, _DeviceSums] = defaultdict(_DeviceSums)

    def add(self, key: Range, data: torch.Tensor, device: str) -> bool:
        """Hash a range, replacing an earlier hash of it.

        Args:
            key: The range.
            data: Its bytes, as a 1-D uint8 tensor. It may be a copy on another device.
            device: Device type of the donor's tensor, which selects the algorithm.

        Returns:
            True if ``data`` has been read. Otherwise it must stay unchanged until ``finish``.
        """
        if device == "cpu" or not data.nbytes:
            self._hashes[key] = xxhash.xxh3_128_digest(data.cpu().numpy().data)
            return True
        is_upload = device == "cuda" and not data.is_cuda and torch.cuda.is_initialized()
        if is_upload:
            data = data.cuda(non_blocking=True)  # This algorithm is many times slower on a CPU.
        self._queued[data.device].add(key, data, is_upload)
        return False

    def finish(self) -> dict[Range, bytes]:
        """Wait once for each accelerator, and return the hashes of all ranges."""
        while self._queued:
            _, queued = self._queued.popitem()
            self._hashes.update(queued.hashes())
        return self._hashes


def checksums_from(ranges: Sequence[Range], hashes: dict[Range, bytes]) -> dict[int, str]:
    """Return the checksums by segment index, given the hashes of all ``ranges_of`` those segments."""
    parts: dict[int, list[bytes]] = {}
    for key in ranges:
        index, _, _ = key
        parts.setdefault(index, []).append(hashes[key])
    return {
        index: own[0][:_PROBE_HASH_BYTES].hex() + xxhash.xxh3_128_hexdigest(b"".join(own))
        for index, own in parts.items()
    }


def checksums_of(
    segments: Sequence[Segment],
    indices: Iterable[int],
    bytes_at: Callable[[int], torch.Tensor],
    on_bytes: Callable[[int], None] = lambda count: None,
) -> dict[int, str]:
    """Return the checksums of some segments, by index.

    Args:
        segments: All segments of the snapshot.
        indices: The segments to read.
        bytes_at: Returns the bytes of the segment with this index. Called once for each.
        on_bytes: Called, on any thread, with the size of each range that was read. It may raise to stop.
    """
    hasher = Hasher()
    ranges = ranges_of(segments, indices)
    data: dict[int, torch.Tensor] = {}

    def add(key: Range) -> None:
        index, first, last = key
        hasher.add(key, data[index][first:last], segments[index].device)
        on_bytes(last - first)

    for index in dict.fromkeys(index for index, _, _ in ranges):
        data[index] = bytes_at(index)
        on_bytes(0)
    for_each_range(add, ranges, lambda index: segments[index].device == "cpu" and data[index].is_cpu)
    return checksums_from(ranges, hasher.finish())


def passing_probe(
    segments: Sequence[Segment],
    indices: Iterable[int],
    bytes_at: Callable[[int], torch.Tensor],
    checksums: Sequence[str],
) -> list[int]:
    """Return those of ``indices`` whose first bytes match ``checksums``. Other arguments are as for ``checksums_of``."""
    hasher = Hasher()
    for index in indices:
        hasher.add((index, 0, 0), bytes_at(index)[:PROBE_BYTES], segments[index].device)
    return sorted(
        index
        for (index, _, _), probe in hasher.finish().items()
        if checksums[index].startswith(probe[:_PROBE_HASH_BYTES].hex())
    )


def shared_indices(segments: Sequence[Segment]) -> list[int]:
    """Return the indices of the segments that have a checksum: those that are equal on all replicas."""
    return [index for index, segment in enumerate(segments) if segment.shared]


def unshared_indices(segments: Sequence[Segment]) -> list[int]:
    """Return the indices of the segments that may differ between replicas."""
    return [index for index, segment in enumerate(segments) if not segment.shared]


def state_digest(checksums: dict[int, str]) -> str:
    """Return the digest of a snapshot, given the checksums of all its shared segments."""
    return xxhash.xxh3_128_hexdigest("".join(checksums[index] for index in sorted(checksums)).encode())
