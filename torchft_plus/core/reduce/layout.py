"""Assigns tensors to buckets and offsets. Pure arithmetic, with the same result on every replica.

Buckets follow the *reverse* order of registration, which is roughly the order in which gradients appear. They depend on
nothing observed at run time, so every replica posts the same operations, whenever its hooks fire.

Frozen parameters have their own buckets, which take no memory and are not posted. A replica that gets a gradient for
one sets a flag in the last bucket, the round is repeated, and all replicas post that bucket from then on. Each new
communicator starts with these buckets inactive, so that joiners agree. A new layout would need a second agreement with
joiners, and slots in every bucket would send a frozen base model in every step.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from math import prod

import torch

MEBIBYTE = 1024 * 1024
DEFAULT_BUCKET_BYTES = 25 * MEBIBYTE
FIRST_BUCKET_BYTES = MEBIBYTE
"""The first bucket is small, so that the first operation starts early."""


@dataclass(frozen=True, slots=True)
class TensorSpec:
    """Description of one tensor (of its local shard, for a DTensor)."""

    name: str
    shape: tuple[int, ...]
    dtype: torch.dtype
    device_type: str

    @property
    def elements(self) -> int:
        return prod(self.shape)


@dataclass(frozen=True, slots=True)
class Slot:
    """Location of the entry ``index`` in its bucket. Offsets are in elements."""

    index: int
    offset: int
    elements: int
    shape: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Bucket:
    """A flat buffer: the slots one after the other, then (if any) one presence flag per slot."""

    dtype: torch.dtype
    device_type: str
    slots: tuple[Slot, ...]
    flags_offset: int
    elements: int

    @property
    def size_bytes(self) -> int:
        return self.elements * self.dtype.itemsize


@dataclass(frozen=True, slots=True)
class BucketLayout:
    """Buckets in the order in which they are posted."""

    buckets: tuple[Bucket, ...]
    bucket_of: tuple[int, ...]
    """Bucket of each entry."""
    digest: str
    """Equal on two replicas if and only if entries and buckets are."""
    optional: int = 0
    """Number of trailing buckets that are posted only when a replica requests them. See ``with_optional``."""

    @property
    def always(self) -> int:
        """Number of buckets that are posted in every step."""
        return len(self.buckets) - self.optional

    @property
    def size_bytes(self) -> int:
        """Size of the buckets that are posted in every step. Optional buckets take no memory."""
        return sum(bucket.size_bytes for bucket in self.buckets[: self.always])


def plan(
    entries: Sequence[TensorSpec],
    bucket_bytes: int = DEFAULT_BUCKET_BYTES,
    first_bucket_bytes: int = FIRST_BUCKET_BYTES,
    flags: bool = True,
) -> BucketLayout:
    """Split ``entries`` into buckets, each of a single dtype and device type.

    Args:
        entries: the tensors, in registration order.
        bucket_bytes: a bucket is closed once it holds at least this many bytes.
        first_bucket_bytes: the same limit for the first bucket of each dtype and device type.
        flags: whether each bucket ends with one presence flag per tensor.

    Raises:
        ValueError: a size is not positive.
    """
    if bucket_bytes <= 0 or first_bucket_bytes <= 0:
        raise ValueError(
            f"bucket sizes are {bucket_bytes} and {first_bucket_bytes} bytes: both must be above 0"
        )
    groups = _cut(entries, bucket_bytes, min(first_bucket_bytes, bucket_bytes))
    buckets = tuple(_bucket(entries, group, flags) for group in groups)
    bucket_of = [0] * len(entries)
    for number, bucket in enumerate(buckets):
        for slot in bucket.slots:
            bucket_of[slot.index] = number
    return BucketLayout(buckets, tuple(bucket_of), _digest(entries, buckets))


def with_optional(layout: BucketLayout, optional: BucketLayout) -> BucketLayout:
    """Add the buckets of tensors that have no gradient yet (frozen parameters).

    The last bucket of ``layout`` gets an extra one-element slot for each optional bucket. That slot's presence flag
    counts the replicas that request the bucket. Entries are numbered in this order: ``layout``, ``optional``, then the
    request slots.
    """
    if not optional.buckets:
        return layout
    first_optional = len(layout.bucket_of)
    renumbered = tuple(
        replace(
            bucket, slots=tuple(replace(slot, index=slot.index + first_optional) for slot in bucket.slots)
        )
        for bucket in optional.buckets
    )
    last = layout.buckets[-1]
    first_request = first_optional + len(optional.bucket_of)
    requests = tuple(
        Slot(index=first_request + number, offset=last.flags_offset + number, elements=1, shape=(1,))
        for number in range(len(renumbered))
    )
    last_with_requests = replace(
        last,
        slots=last.slots + requests,
        flags_offset=last.flags_offset + len(requests),
        elements=last.elements + 2 * len(requests),  # Each request has a value and a flag.
    )
    always = (*layout.buckets[:-1], last_with_requests)
    return BucketLayout(
        buckets=always + renumbered,
        bucket_of=layout.bucket_of + tuple(len(always) + bucket for bucket in optional.bucket_of),
        digest=hashlib.sha256(f"{layout.digest} {optional.digest}".encode()).hexdigest()[:16],
        optional=len(renumbered),
    )


def _cut(entries: Sequence[TensorSpec], bucket_bytes: int, first_bucket_bytes: int) -> list[list[int]]:
    """Return the entry indices of each bucket, in the order in which the buckets filled up. Partial buckets come last."""
    closed: list[list[int]] = []
    filling: dict[tuple[torch.dtype, str], list[int]] = {}
    filled_bytes: dict[tuple[torch.dtype, str], int] = {}
    limit: dict[tuple[torch.dtype, str], int] = {}
    for index in reversed(range(len(entries))):
        entry = entries[index]
        key = (entry.dtype, entry.device_type)
        filling.setdefault(key, []).append(index)
        filled_bytes[key] = filled_bytes.get(key, 0) + entry.elements * entry.dtype.itemsize
        if filled_bytes[key] >= limit.get(key, first_bucket_bytes):
            closed.append(filling.pop(key))
            filled_bytes[key] = 0
            limit[key] = bucket_bytes
    return closed + list(filling.values())


def _bucket(entries: Sequence[TensorSpec], indices: Sequence[int], flags: bool) -> Bucket:
    """Lay the entries ``indices`` out one after the other."""
    slots: list[Slot] = []
    offset = 0
    for index in indices:
        entry = entries[index]
        slots.append(Slot(index, offset, entry.elements, entry.shape))
        offset += entry.elements
    first = entries[indices[0]]
    elements = offset + (len(slots) if flags else 0)
    return Bucket(first.dtype, first.device_type, tuple(slots), offset, elements)


def _digest(entries: Sequence[TensorSpec], buckets: Sequence[Bucket]) -> str:
    lines = [f"{entry.name} {entry.shape} {entry.dtype} {entry.device_type}" for entry in entries]
    lines += [f"{bucket.elements} {[slot.index for slot in bucket.slots]}" for bucket in buckets]
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()[:16]
