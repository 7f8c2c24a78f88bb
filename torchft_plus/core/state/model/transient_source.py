"""Non-persistent buffers. A joiner receives them, but they are no part of the digest.

A script's checkpoint must not have them, because a script that resumes may build other ones, such as a longer rotary table.
An autosave continues the same job, and has those that the steps write.
"""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Mapping
from dataclasses import replace

import torch

from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.snapshot import Snapshot, manifest_order
from torchft_plus.core.state.model.sources import Captured, StateSource

NAME = "non-persistent buffers"


class TransientSource(StateSource):
    """A source whose tensors are in no snapshot of the registry. They are copied only for a joiner or an autosave."""

    def __init__(self) -> None:
        super().__init__(NAME, shared=False)

    def capture(self) -> Captured:
        return Captured()

    @abstractmethod
    def written(self) -> dict[str, torch.Tensor]:
        """Return the buffers that are state, as they were after the last commit."""

    @abstractmethod
    def for_joiner(self) -> dict[str, torch.Tensor]:
        """Return all that a joiner receives."""


def with_transient_buffers(snapshot: Snapshot, registry: StateRegistry) -> Snapshot:
    """Return what a joiner is sent, given a snapshot of ``registry``."""
    source = registry.sources.get(NAME)
    return _with_copies(snapshot, source.for_joiner()) if isinstance(source, TransientSource) else snapshot


def with_written_buffers(snapshot: Snapshot, registry: StateRegistry) -> Snapshot:
    """Return what an autosave has, given a snapshot of ``registry``."""
    source = registry.sources.get(NAME)
    return _with_copies(snapshot, source.written()) if isinstance(source, TransientSource) else snapshot


def _with_copies(snapshot: Snapshot, tensors: Mapping[str, torch.Tensor]) -> Snapshot:
    """The copies are in host memory, where no forward changes them while they are sent or written."""
    captured = Captured()
    for name, tensor in tensors.items():
        copy = tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)
        captured.add(name, copy, shared=False)
    entries = sorted([*snapshot.entries, *captured.entries.items()], key=manifest_order)
    return replace(snapshot, entries=tuple(entries))
