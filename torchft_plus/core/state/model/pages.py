"""Advice to the kernel about the pages of a host tensor. It changes no byte, and does not hold the GIL."""

from __future__ import annotations

import ctypes
import functools
import mmap
import sys
from collections.abc import Callable

import torch

_MADV_HUGEPAGE = 14
_MADV_POPULATE_WRITE = 23
"""Linux's numbers. The second is available since 5.14."""
_LEAST_HUGE_BYTES = 4 << 20
"""Twice a huge page, so that one lies within the tensor."""


def populate(block: torch.Tensor, start: int, end: int) -> bool:
    """Fault in the bytes ``[start, end)`` of ``block``. Returns False on failure."""
    return _advise(block.data_ptr() + start, block.data_ptr() + end, _MADV_POPULATE_WRITE)


def with_huge_pages(tensor: torch.Tensor) -> torch.Tensor:
    """Return ``tensor``, which is new and about to be filled. With small pages, most of that time goes into page faults."""
    if tensor.nbytes >= _LEAST_HUGE_BYTES:
        _advise(tensor.data_ptr(), tensor.data_ptr() + tensor.nbytes, _MADV_HUGEPAGE)
    return tensor


def _advise(start: int, end: int, advice: int) -> bool:
    first = start // mmap.PAGESIZE * mmap.PAGESIZE
    madvise = _madvise()
    return madvise is not None and madvise(first, end - first, advice) == 0


@functools.cache
def _madvise() -> Callable[[int, int, int], int] | None:
    if sys.platform != "linux":  # The constants have other meanings on other systems.
        return None
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = (ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int)
    return madvise
