"""The registered state as the contents of a checkpoint's file: read in place, or from a copy while training continues."""

from __future__ import annotations

import math
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from lighthouse.common.messages import Head
from torchft_plus.core.manager.job.saves.omissions import Omissions
from torchft_plus.core.state.donor.served_snapshot import Pin, ServedSnapshot
from torchft_plus.core.state.model.manifest import Manifest, TensorSpec
from torchft_plus.core.state.model.memory import contiguous_local, memory_of
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.snapshot import Snapshot
from torchft_plus.core.state.model.staging import SendStaging
from torchft_plus.scripting.checkpoints.files import Contents

_PART_BYTES = 16 << 20


@dataclass(frozen=True, slots=True)
class Selection:
    """A state, and what its file leaves out."""

    snapshot: Snapshot
    omissions: Omissions = field(default_factory=Omissions)

    @property
    def stored(self) -> Snapshot:
        """The state without the omitted tensors."""
        entries = tuple(pair for pair in self.snapshot.entries if pair[0] not in self.omissions)
        return replace(self.snapshot, entries=entries)

    @property
    def size_bytes(self) -> int:
        """The size of the stored tensors."""
        return sum(entry.local.nbytes for _, entry in self.stored.entries)

    def specs(self, stored: tuple[TensorSpec, ...]) -> tuple[TensorSpec, ...]:
        """Return all tensors for a manifest: the ``stored`` ones in their order, and then the omitted ones."""
        if not self.omissions:
            return stored
        whole = {spec.name: spec for spec in self.snapshot.specs()}  # A view's base may be omitted.
        specs: list[TensorSpec] = []
        for name in [*(spec.name for spec in stored), *filter(self.omissions.__contains__, whole)]:
            specs.append(replace(whole[name], offset=specs[-1].end if specs else 0))
        return tuple(specs)


def live_contents(state: StateRegistry, head: Head, selection: Selection | None = None) -> Contents:
    """Return contents that refer to the training tensors, which must not change until they are written."""
    selection = selection or Selection(state.snapshot())
    snapshot = selection.stored

    def data() -> Iterator[memoryview]:
        for name, entry in snapshot.entries:
            memory = memory_of(contiguous_local(entry.local, name).cpu())
            yield from (memory[start : start + _PART_BYTES] for start in range(0, len(memory), _PART_BYTES))

    specs = selection.specs(snapshot.specs())
    manifest = Manifest(
        head, state.signature(), specs, 0, snapshot.values, snapshot.trees, _attributes=snapshot.attributes
    )
    return Contents(manifest, data, selection.omissions)


def copied_contents(state: StateRegistry, head: Head, selection: Selection | None = None) -> Contents:
    """Return contents that any thread may write later. They hold one copy of the state, made as for a joiner.

    A donor copies just before the next update, and drops its version if the script changes a tensor earlier. A
    checkpoint cannot be requested again, so this copies at once.

    Raises:
        MemoryError, RuntimeError: there is no memory for the copy.
    """
    selection = selection or Selection(state.snapshot())
    snapshot = selection.stored
    lock = threading.Condition()
    version = ServedSnapshot(head, snapshot, state.signature(), lock)
    version.pin = Pin(expected=1, deadline=math.inf)
    version.memory.recurs = True
    version.memory.detach()
    memory = version.memory
    size_bytes = version.size_bytes

    def data() -> Iterator[memoryview]:
        staging = SendStaging()
        for start in range(0, size_bytes, _PART_BYTES):
            with lock:
                piece = memory.read(start, min(start + _PART_BYTES, size_bytes), copy=False)
            yield from staging.begin(piece.spans, piece.written).wait()

    specs = selection.specs(version.specs)
    manifest = Manifest(
        head, state.signature(), specs, 0, snapshot.values, snapshot.trees, _attributes=snapshot.attributes
    )
    return Contents(manifest, data, selection.omissions)
