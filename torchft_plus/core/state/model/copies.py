"""Helpers that copy tensors for snapshots, in batches on the host or on the tensors' accelerator."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import torch

from torchft_plus.core.device.threads import record_event

_BATCH_BYTES = 4 << 20
_BATCH_TENSORS = 256
"""Maximum number of tensors per call, which keeps the Python overhead of a batch below a millisecond."""


def batches(
    sizes_bytes: Iterable[tuple[int, int]], most_bytes: int | None = None
) -> Iterator[tuple[int, ...]]:
    """Group (index, size) pairs into batches that are copied in one call each, so that other threads can run in between.

    Yields:
        The indices of each batch, in order.
    """
    batch: list[int] = []
    batch_bytes = 0
    for index, size_bytes in sizes_bytes:
        if batch and (
            batch_bytes + size_bytes > (most_bytes or _BATCH_BYTES) or len(batch) == _BATCH_TENSORS
        ):
            yield tuple(batch)
            batch = []
            batch_bytes = 0
        batch.append(index)
        batch_bytes += size_bytes
    if batch:
        yield tuple(batch)


def copy_on_host(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Copy host tensors in one call, so that the GIL is released once rather than once per tensor.

    Raises:
        RuntimeError: The lists are empty.
    """
    torch._foreach_copy_(list(targets), list(sources))  # pyright: ignore[reportPrivateUsage]


def written(memory: Iterable[torch.Tensor]) -> tuple[torch.Event, ...]:
    """Record an event on the current stream of each accelerator that holds a tensor of ``memory``."""
    devices = {tensor.device for tensor in memory if tensor.device.type != "cpu"}
    return tuple(map(record_event, devices))


def spare_bytes(device: torch.device) -> int:
    """Return how much of a GPU's memory copies may take while training continues. It may be negative.

    Only memory that torch's allocator has never reserved counts, because the next forward needs the cached memory.
    A tenth of the GPU's memory stays free.
    """
    free_bytes, total_bytes = torch.cuda.mem_get_info(device)
    given_back_bytes = torch.cuda.max_memory_reserved(device) - torch.cuda.memory_reserved(device)
    return free_bytes - given_back_bytes - total_bytes // 10


def has_headroom(device: torch.device, size_bytes: int, may_grow: bool) -> bool:
    """Return whether a copy of ``size_bytes`` can stay on the GPU.

    If the state ``may_grow``, three times the size must be spare, because the first optimizer step allocates state
    twice as large as the parameters.
    """
    return spare_bytes(device) >= (3 if may_grow else 1) * size_bytes


def copy_on_device(memory: torch.Tensor) -> torch.Tensor:
    """Return a copy on the same accelerator, or on the host if the accelerator is out of memory."""
    try:
        return memory.clone()
    except torch.OutOfMemoryError:
        return memory.to("cpu", copy=True)
