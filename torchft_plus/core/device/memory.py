"""Finds GPU memory for the buffers of NCCL and RCCL, which cannot use what torch's allocator has cached.

The cache is emptied only when memory is short. A standing reserve would take memory from every job, and freeing it would wait
for the device just the same.
"""

from __future__ import annotations

import logging
import re
import threading
import time
import weakref
from collections.abc import Callable
from typing import Protocol

import torch

from lighthouse.common.deadlines import LINK_TEST_FLOOR_S
from torchft_plus.core.device.runtime import Runtime

logger = logging.getLogger(__name__)

FREE_MEMORY_S = 10
"""The wait for an old communicator or torch's cache to be freed, if GPU memory is short."""
_PLENTY_BYTES = 4 << 30
_POLL_S = 0.002
_OUT_OF_MEMORY = re.compile(r"out of memory|Failed to (CUDA|HIP) \w*alloc")
"""How the libraries report a failed allocation (include/checks.h and include/alloc.h)."""


class KernelSource(Protocol):
    """A communicator whose kernels may wait for a peer."""

    def _is_idle(self) -> bool:
        """Return True if none of its kernels is on the device."""
        ...


_sources: weakref.WeakSet[KernelSource] = weakref.WeakSet()
_sources_lock = threading.Lock()
_emptying = threading.Lock()
"""Held while torch empties its cache. That may never end, so at most one thread does it."""


def first_use_limit_s(timeout_ms: int, is_test: bool) -> float:
    """Return how long a communicator with this timeout may make room, so that the Manager's shorter limits do not pass."""
    return min(timeout_ms / 8000, LINK_TEST_FLOOR_S / 4) if is_test else timeout_ms / 8000


def note_kernel_source(source: KernelSource) -> None:
    """Never begin to empty the cache while ``source`` has a kernel on the device."""
    with _sources_lock:
        _sources.add(source)


class LibraryMemory:
    """The memory of one GPU that is free for a library. Only ``explain`` may be called by a thread that is not bound to it."""

    def __init__(self, runtime: Runtime, device: torch.device) -> None:
        self._runtime = runtime
        self._device = device
        self._free_bytes = 0
        """At the last look."""
        self._was_short = False
        self._wanted_bytes = 0
        """Twice what was free before the library last ran out of memory, or 0."""

    def is_short(self) -> bool:
        """Return True if the library may not find its buffers. Their size depends on the topology, so this is a guess."""
        self._free_bytes, total_bytes = self._runtime.memory()
        self._was_short = self._free_bytes < max(self._wanted_bytes, min(_PLENTY_BYTES, total_bytes // 10))
        return self._was_short

    def make_room(self, limit_s: float, cancelled: Callable[[], object]) -> None:
        """Empty torch's cache if memory is short. Give up after ``limit_s`` or ``FREE_MEMORY``, or once ``cancelled``."""
        if not self.is_short():
            return
        end_s = time.monotonic() + min(limit_s, FREE_MEMORY_S)

        def wait_until(condition: Callable[[], bool]) -> bool:
            while not condition():
                if cancelled() or time.monotonic() > end_s:
                    return False
                time.sleep(_POLL_S)
            return True

        before_bytes = self._free_bytes
        # cudaFree waits for all kernels with the allocator's lock held. If one of them waited for a dead peer, a thread that
        # wants that lock could hold the GIL, and nobody could stop the kernel.
        if not wait_until(_all_are_idle):
            return
        # The trainer's kernels may wait for a rank that waits for this communicator, so the caller must be able to go on.
        if _emptying.acquire(blocking=False):
            threading.Thread(target=self._empty_cache, name="nccl memory", daemon=True).start()
        if wait_until(lambda: not _emptying.locked()):
            self.is_short()
            logger.info(
                "%s had %d MB free for a communicator's buffers, and has %d MB after emptying torch's cache",
                self._device,
                before_bytes >> 20,
                self._free_bytes >> 20,
            )

    def explain(self, failure: str, details: str = "") -> str:
        """Return the library's error, with a word on memory if that may be its cause. This makes no call to the device.

        After a failed allocation, the same amount of free memory counts as short.

        Args:
            details: More of the error's text, which is searched but not returned.
        """
        if _OUT_OF_MEMORY.search(failure + details):
            self._wanted_bytes = max(self._wanted_bytes, 2 * self._free_bytes)
        elif not self._was_short:
            return failure
        return (
            f"{failure} (GPU memory may be the cause: {self._device} had {self._free_bytes >> 20} MB free for the"
            " library's buffers, outside torch's allocator; see Memory in docs/gpus.md)"
        )

    def _empty_cache(self) -> None:
        try:
            self._runtime.enter_thread(self._device.index)
            torch.cuda.empty_cache()  # It releases the GIL, and frees nothing while torch captures a graph.
        except RuntimeError as error:
            logger.warning("could not empty torch's cache: %s", error)
        finally:
            _emptying.release()


def _all_are_idle() -> bool:
    with _sources_lock:
        sources = list(_sources)
    return all(source._is_idle() for source in sources)  # pyright: ignore[reportPrivateUsage]
