"""The registered state as the contents of a checkpoint's file: read in place, or from a copy while training continues."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator

from lighthouse.common.messages import Head
from torchft_plus.manager.job.files import Contents
from torchft_plus.state.donor.version import Pin, Version
from torchft_plus.state.model.manifest import Manifest
from torchft_plus.state.model.memory import contiguous_local, memory_of
from torchft_plus.state.model.registry import StateRegistry
from torchft_plus.state.model.snapshot import Snapshot
from torchft_plus.state.model.staging import SendStaging

_PART_BYTES = 16 << 20


def live_contents(state: StateRegistry, head: Head, earlier: Snapshot | None = None) -> Contents:
    """Return contents that refer to the training tensors, which must not change until they are written."""
    snapshot = earlier or state.snapshot()

    def data() -> Iterator[memoryview]:
        for name, entry in snapshot.entries:
            memory = memory_of(contiguous_local(entry.local, name).cpu())
            yield from (memory[start : start + _PART_BYTES] for start in range(0, len(memory), _PART_BYTES))

    manifest = Manifest(head, state.signature(), snapshot.specs(), 0, snapshot.values, snapshot.trees)
    return Contents(manifest, data)


def copied_contents(state: StateRegistry, head: Head) -> Contents:
    """Return contents that any thread may write later. They hold one copy of the state, made as for a joiner.

    A donor copies just before the next update, and drops its version if the script changes a tensor earlier. A
    checkpoint cannot be requested again, so this copies at once.

    Raises:
        MemoryError, RuntimeError: there is no memory for the copy.
    """
    snapshot, lock = state.snapshot(), threading.Condition()
    version = Version(head, snapshot, state.signature(), lock)
    version.pin = Pin(expected=1, deadline=math.inf)
    version.memory.recurs = True
    version.memory.detach()
    memory, size_bytes = version.memory, version.size_bytes

    def data() -> Iterator[memoryview]:
        staging = SendStaging()
        for start in range(0, size_bytes, _PART_BYTES):
            with lock:
                piece = memory.read(start, min(start + _PART_BYTES, size_bytes), copy=False)
            yield from staging.begin(piece.spans, piece.written).wait()

    manifest = Manifest(head, state.signature(), version.specs, 0, snapshot.values, snapshot.trees)
    return Contents(manifest, data)
