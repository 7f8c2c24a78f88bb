"""Keeps glibc from returning a step's temporary tensors to the kernel, only to fault them in again in the next step."""

from __future__ import annotations

import ctypes
import sys

_LARGEST_ADAPTIVE_BYTES = (32 << 20) - (1 << 16)
"""Just below the largest freed block to which glibc adapts its thresholds."""


def keep_freed_blocks() -> None:
    """Let glibc reuse freed blocks of up to 32 MiB, unless the user has set its thresholds.

    glibc does so once a block of that size was freed, as happens in a stock job when DDP rebuilds its buckets. Ours are
    never freed, so this frees an untouched block. It costs up to 64 MiB of host memory for each heap.
    """
    if sys.platform != "linux":
        return
    libc = ctypes.CDLL(None)
    libc.malloc.restype = ctypes.c_void_p
    libc.free(ctypes.c_void_p(libc.malloc(ctypes.c_size_t(_LARGEST_ADAPTIVE_BYTES))))
