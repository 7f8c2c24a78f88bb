"""The memory layout of tensors: their strides, and which of them are views of others."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

import torch

_MAX_SPREAD = 64
"""Gaps between the elements of a slice are kept as long as they take at most this many times its memory."""


def unusual_strides(local: torch.Tensor) -> tuple[int, ...] | None:
    """Return the strides of a tensor, or None if they are those of ``torch.empty``."""
    if local.is_contiguous() and 1 not in local.shape:
        return None
    # The stride of a dimension of size 1 decides whether a convolution takes its weight for channels-last.
    strides = local.stride()
    return None if not local.numel() or strides == _dense(local.shape, range(local.dim())) else strides


def _dense(shape: Sequence[int], order: Sequence[int]) -> tuple[int, ...]:
    strides = [0] * len(shape)
    step = 1
    for dimension in reversed(order):
        strides[dimension] = step
        step *= shape[dimension]
    return tuple(strides)


def span(shape: Sequence[int], strides: Sequence[int]) -> int:
    """Return the number of elements of memory from the first element of a tensor to its last."""
    return 1 + sum((size - 1) * stride for size, stride in zip(shape, strides, strict=True))


def with_strides(tensor: torch.Tensor, strides: Sequence[int] | None) -> torch.Tensor:
    """Return ``tensor``, or a copy of it that has ``strides``."""
    if strides is None or tensor.stride() == tuple(strides):
        return tensor
    shape = tensor.shape
    for dimension, stride in enumerate(strides):
        if stride == 0:
            tensor = tensor.narrow(dimension, 0, min(1, shape[dimension]))
    if span(shape, strides) > _MAX_SPREAD * tensor.numel():
        order = sorted(range(len(shape)), key=strides.__getitem__, reverse=True)
        strides = _dense(tensor.shape, order)
    copy = torch.empty_strided(tensor.shape, strides, dtype=tensor.dtype, device=tensor.device).copy_(tensor)
    return copy if copy.shape == shape else copy.expand(shape)


def find_views(tensors: Mapping[str, torch.Tensor], rank: Callable[[str], int]) -> dict[str, tuple[str, int]]:
    """Return the tensors whose memory is part of another one's: by name, that tensor's name and the offset in bytes.

    Args:
        tensors: plain tensors by name.
        rank: of two tensors with the same memory, the one with the lower rank is the base.
    """
    storages = {
        name: tensor.untyped_storage().data_ptr() for name, tensor in tensors.items() if tensor.numel()
    }
    if len(set(storages.values())) == len(storages):
        return {}
    by_storage: dict[int, list[tuple[str, torch.Tensor]]] = {}
    for name, storage in storages.items():
        by_storage.setdefault(storage, []).append((name, tensors[name]))
    views: dict[str, tuple[str, int]] = {}
    for group in by_storage.values():
        if len(group) == 1:
            continue
        extents: list[tuple[int, int, bool, int, str]] = []
        for name, tensor in group:
            start = tensor.data_ptr()
            elements = span(tensor.shape, tensor.stride())
            end = start + elements * tensor.element_size()
            extents.append((start, -end, elements != tensor.numel(), rank(name), name))
        base = ""
        base_start = 0
        base_end = 0
        for start, negative_end, has_gaps, _, name in sorted(extents):
            if -negative_end <= base_end:
                views[name] = (base, start - base_start)
            elif not has_gaps:
                base = name
                base_start = start
                base_end = -negative_end
    return views
