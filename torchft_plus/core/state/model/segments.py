"""Segments: the units in which a snapshot is held, digested and skipped. No I/O.

A segment is one tensor, or a *batch* of small tensors that lie next to each other in the manifest. A batch is copied
to and from one buffer by a single call. Every call into torch releases the GIL, and a helper thread may wait 5 ms to
get it back from the training thread, so a call per tensor would take seconds for thousands of tensors.

Donor and joiner derive the segments from the manifest, so the constants here are part of its format.

Even in a batch, each tensor costs some tens of microseconds of Python, which dominates the fetch of very small ones.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import groupby
from typing import Any, cast

import torch

from torchft_plus.core.state.model.digest import plain
from torchft_plus.core.state.model.manifest import TensorSpec
from torchft_plus.core.state.model.memory import bytes_of, dtype_name
from torchft_plus.core.state.model.snapshot import Snapshot

SMALL_BYTES = 16 << 10
LEAST_TENSORS = 32
"""Fewer small tensors of one kind are not batched."""
BATCH_BYTES = 1 << 20
_DTYPES = frozenset({"float64", "float32", "float16", "bfloat16", "int64", "int32", "int16", "int8", "uint8"})
"""The dtypes that torch concatenates and copies bit for bit on every device."""
_torch = cast("Any", torch)

_Kind = tuple[str, str, str, bool, bool]


@dataclass(frozen=True, slots=True)
class Segment:
    """The tensors ``first <= i < last`` of a manifest, which take the bytes ``[offset, end)`` of the data."""

    first: int
    last: int
    offset: int
    end: int
    name: str
    """The name of the first tensor."""
    device: str
    shared: bool

    @property
    def size_bytes(self) -> int:
        """Size of all its tensors."""
        return self.end - self.offset

    @property
    def is_batch(self) -> bool:
        """Whether it has several tensors."""
        return self.last - self.first > 1


def _kind(name: str, size_bytes: int, dtype: str, device: str, shared: bool, trained: bool) -> _Kind | None:
    """Return what the tensors of a batch have in common, or None for a tensor that is never batched.

    Frozen tensors are kept apart from trained ones and from optimizer state, because a batch is skipped as a whole.
    """
    if 0 < size_bytes <= SMALL_BYTES and dtype in _DTYPES:
        return name.partition("/")[0], dtype, device, shared, trained
    return None


def with_batches_last(snapshot: Snapshot) -> Snapshot:
    """Return the snapshot with the tensors that can be batched at its end, grouped by kind."""
    kinds = [
        _kind(
            name,
            entry.local.nbytes,
            dtype_name(entry.local.dtype),
            "cpu" if entry.local.is_cpu else entry.local.device.type,
            entry.shared,
            entry.tensor.requires_grad,
        )
        for name, entry in snapshot.entries
    ]
    batched = sorted(kind for kind, count in Counter(kinds).items() if kind and count >= LEAST_TENSORS)
    places: dict[_Kind | None, int] = {kind: place for place, kind in enumerate(batched, 1)}
    order = sorted(range(len(kinds)), key=[places.get(kind, 0) for kind in kinds].__getitem__)
    return replace(snapshot, entries=tuple(map(snapshot.entries.__getitem__, order)))


def segments_of(specs: Sequence[TensorSpec]) -> tuple[Segment, ...]:
    """Return the segments of a manifest's tensors, in order."""
    starts: list[int] = []
    first = 0
    for kind, run in groupby(
        _kind(spec.name, spec.size_bytes, spec.dtype, spec.device, spec.shared, spec.requires_grad)
        for spec in specs
    ):
        last = first + len(list(run))
        is_batched = kind is not None and last - first >= LEAST_TENSORS
        limit = BATCH_BYTES if is_batched else -1  # With -1, every tensor begins a segment.
        starts.append(first)
        for index in range(first + 1, last):
            if specs[index].offset - specs[starts[-1]].offset >= limit:
                starts.append(index)
        first = last
    return tuple(
        Segment(a, b, specs[a].offset, specs[b - 1].end, specs[a].name, specs[a].device, specs[a].shared)
        for a, b in zip(starts, [*starts[1:], len(specs)], strict=False)
    )


def gather(tensors: Sequence[torch.Tensor]) -> torch.Tensor:
    """Return the bytes of plain, detached tensors back to back, as a 1-D uint8 tensor on the first one's device.

    The result is a copy, unless it is a single contiguous tensor.
    """
    if len(tensors) == 1:
        return plain(tensors[0])
    if len({(tensor.dtype, tensor.get_device()) for tensor in tensors}) != 1:
        return torch.cat([plain(tensor).to(tensors[0].device) for tensor in tensors])
    with torch.autocast("cpu", enabled=False):  # Its cat refuses the other 16-bit type.
        flat = (
            torch.cat(list(tensors)) if _are_flat(tensors) else _torch._utils._flatten_dense_tensors(tensors)
        )
    return bytes_of(flat)


def scatter(data: torch.Tensor, targets: Sequence[torch.Tensor]) -> None:
    """Inverse of ``gather``: copy ``data`` into plain, detached tensors of one dtype."""
    values = data.view(targets[0].dtype)
    if len(targets) == 1:
        targets[0].copy_(values.view(targets[0].shape))
    elif _are_flat(targets):
        _torch._foreach_copy_(targets, values.split_with_sizes([target.numel() for target in targets]))
    else:
        _torch._foreach_copy_(targets, _torch._utils._unflatten_dense_tensors(values, targets))


def _are_flat(tensors: Sequence[torch.Tensor]) -> bool:
    """Return whether all tensors are 1-D. Reshaping a small tensor takes longer than copying it."""
    return {tensor.ndim for tensor in tensors} == {1}
