"""Computes the ``chunk_sums`` of many tensors on one device together, without waiting for the device.

On a GPU, one Triton kernel reads each byte once, given a table of addresses. It is used only after it has reproduced
``chunk_sums`` on that device. Otherwise torch's operations give the same numbers more slowly, so groups need not agree on it.
"""

from __future__ import annotations

import importlib
import logging
from collections.abc import Callable, Sequence
from functools import cache
from typing import Any

import numpy as np
import torch

from torchft_plus.core.state.model.digest import TABLE_WORDS, WORD_BYTES, chunk_sums, factors

logger = logging.getLogger(__name__)

CHUNK_BYTES = TABLE_WORDS * WORD_BYTES
_ROWS = 8
_BLOCK = 256
_COLUMNS = 32
"""A program of the kernel sums one of ``_COLUMNS`` parts of ``_ROWS`` chunks, ``_BLOCK`` words at a time."""
_STACKED_BYTES = 16 << 20


def chunks_in(size_bytes: int) -> int:
    """Return how many sums a tensor of this size has."""
    return -(-size_bytes // CHUNK_BYTES)


def batched_sums(
    data: Sequence[torch.Tensor], lane: int = 0, stacked_bytes: int = _STACKED_BYTES
) -> torch.Tensor:
    """Return the concatenated ``chunk_sums`` of one or more 1-D uint8 tensors, computed on their device's current stream.

    Without the kernel, small tensors of equal size are copied into matrices of at most ``stacked_bytes``, which must be at
    least ``CHUNK_BYTES``. That takes three times as much memory.
    """
    device = data[0].device
    if not has_kernel(device):
        return _sums_by_torch(data, lane, stacked_bytes)
    aligned = [piece.clone() if piece.data_ptr() % WORD_BYTES else piece for piece in data]
    addresses = [piece.data_ptr() for piece in aligned]
    return SumPlan(device, addresses, [len(piece) for piece in aligned]).run(lane)


class SumPlan:
    """The kernel's table for some ranges of memory, with which a repeated ``batched_sums`` costs two launches.

    It does not keep the memory alive, and needs ``has_kernel``. Create and run it on the same stream.

    Args:
        device: Where the memory is.
        addresses: The start of each range, a multiple of ``WORD_BYTES``.
        sizes: Their sizes in bytes.
    """

    def __init__(self, device: torch.device, addresses: Sequence[int], sizes: Sequence[int]) -> None:
        lengths = np.array(sizes, dtype=np.int64)
        counts = -(-lengths // CHUNK_BYTES)
        offsets = (np.arange(counts.sum()) - np.repeat(counts.cumsum() - counts, counts)) * CHUNK_BYTES
        starts = np.repeat(np.array(addresses, dtype=np.int64), counts) + offsets
        chunk_sizes = np.minimum(np.repeat(lengths, counts) - offsets, CHUNK_BYTES)
        # A copy from pageable memory would wait for the stream.
        spans = torch.empty(
            (len(starts), 2), dtype=torch.int64, device="cpu", pin_memory=device.type != "cpu"
        )
        spans.numpy()[:] = np.stack([starts, chunk_sizes], axis=1)
        self._spans = spans.to(device, non_blocking=True)

    def run(self, lane: int = 0) -> torch.Tensor:
        """Queue the kernel, and return the tensor that gets the sums."""
        device = self._spans.device
        chunks = len(self._spans)
        partial = torch.empty((chunks, _COLUMNS), dtype=torch.int64, device=device)
        if chunks:
            launch = _kernel()[-(-chunks // _ROWS), _COLUMNS]
            table = factors(device, lane)
            span = TABLE_WORDS // _COLUMNS
            with torch.cuda.device_of(partial):
                # The kernel has no floats, but Triton 3.9 warns unless fusion is set.
                launch(self._spans, table, partial, chunks, _ROWS, _BLOCK, span, enable_fp_fusion=False)
        return partial.sum(1)


@cache
def has_kernel(device: torch.device) -> bool:
    """Return whether the kernel works on ``device``. The first call compiles and tests it, and waits for the device."""
    if device.type != "cuda":
        return False
    try:
        _kernel()
        check_kernel(device)
    except ModuleNotFoundError:
        logger.info("digests on %s are slower, because Triton is not installed", device)
        return False
    except Exception as error:  # noqa: BLE001 - Triton may lack a C compiler, or not support the GPU.
        logger.warning(
            "digests on %s are slower, because their Triton kernel does not work: %r", device, error
        )
        return False
    return True


def check_kernel(device: torch.device) -> None:
    """Raise an exception unless the kernel computes ``chunk_sums`` for ranges of all kinds of sizes and alignments."""
    sizes = [CHUNK_BYTES + 4 * _BLOCK + 7, 1, 2, 3, 4, 0, 4 * _BLOCK, 4 * _BLOCK + 5, 40_002, 12]
    starts = [WORD_BYTES * place for place in range(len(sizes))]
    data = factors(device).view(torch.uint8)
    found = SumPlan(device, [data.data_ptr() + start for start in starts], sizes).run()
    expected = [chunk_sums(data[start : start + size]) for start, size in zip(starts, sizes, strict=True)]
    if not torch.equal(found, torch.cat(expected)):
        raise ArithmeticError("it computes wrong sums")


@cache
def _kernel() -> dict[tuple[int, int], Callable[..., Any]]:
    """Return the kernel, which is indexed by its grid."""
    return importlib.import_module("torchft_plus.core.state.model.sums_kernel").partial_sums


def _sums_by_torch(data: Sequence[torch.Tensor], lane: int, stacked_bytes: int) -> torch.Tensor:
    """``batched_sums`` with three operations for each size of small tensors, and a few for each other tensor."""
    sums: dict[int, torch.Tensor] = {}
    places_by_size: dict[int, list[int]] = {}
    for place, piece in enumerate(data):
        if 0 < len(piece) <= CHUNK_BYTES and len(piece) % WORD_BYTES == 0:
            places_by_size.setdefault(len(piece), []).append(place)
        else:
            sums[place] = chunk_sums(piece, lane)
    table = factors(data[0].device, lane)
    for size_bytes, places in places_by_size.items():
        rows = stacked_bytes // size_bytes
        for first in range(0, len(places), rows):
            some = places[first : first + rows]
            words = torch.stack([data[place] for place in some]).view(torch.int32)
            products = torch.mul(words, table[: size_bytes // WORD_BYTES])
            sums.update(zip(some, products.sum(1).split(1), strict=True))
            del words, products  # The next matrix reuses their memory.
    return torch.cat([sums[place] for place in range(len(data))])
