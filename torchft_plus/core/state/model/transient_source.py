"""Non-persistent buffers. A joiner receives them, but they are no part of the digest.

A script's checkpoint must not have them, because a script that resumes may build other ones, such as a longer rotary table.
An autosave continues the same job, and has those that the steps write.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

import torch

from torchft_plus.core.state.model.allocate import allocate
from torchft_plus.core.state.model.composite import version_of
from torchft_plus.core.state.model.manifest import TensorSpec
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.snapshot import Snapshot, manifest_order
from torchft_plus.core.state.model.sources import Captured, CapturedTensor, Source
from torchft_plus.core.state.model.watched_buffer import WatchedBuffer

NAME = "non-persistent buffers"


class TransientSource(Source):
    """The tensors that were bound to non-persistent buffers when training began, and the buffers that are state.

    Unless it is state, a tensor that a module binds later is a cache, whose size the module may remember, and stays its own.
    All donors therefore list the same tensors. They are copied only when a joiner asks for the state.
    """

    def __init__(self) -> None:
        super().__init__(NAME, shared=False)
        self._tensors: dict[str, tuple[torch.Tensor, int]] = {}
        self._watched: dict[str, tuple[WatchedBuffer, torch.device]] = {}

    def add_model(self, buffers: Iterable[WatchedBuffer], device: torch.device) -> None:
        """Include the buffers of a wrapped model, which is on ``device``."""
        for buffer in buffers:
            self._watched[f"{NAME}/written {len(self._watched)}"] = buffer, device

    def training_begins(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Include these plain tensors, by name."""
        self._tensors = {f"{NAME}/{name}": (tensor, version_of(tensor)) for name, tensor in tensors.items()}

    def capture(self) -> Captured:
        return Captured()

    def written(self) -> dict[str, torch.Tensor]:
        """Return the buffers that are state, as they were after the last commit."""
        found = {name: buffer.committed() for name, (buffer, _) in self._watched.items() if buffer.is_state}
        return {name: tensor for name, tensor in found.items() if tensor is not None}

    def for_joiner(self) -> dict[str, torch.Tensor]:
        """Return all that a joiner receives."""
        return {name: tensor for name, (tensor, _) in self._tensors.items()} | self.written()

    def target(self, spec: TensorSpec, own: CapturedTensor | None) -> torch.Tensor:
        return allocate(spec, self.related(spec))

    def related(self, spec: TensorSpec) -> Iterable[torch.Tensor]:
        return ()

    def can_replace(self, name: str) -> bool:
        return True

    def replace(self, name: str, tensor: torch.Tensor | None) -> None:
        """Take the donor's values, unless this process has written its own, which may be newer."""
        if tensor is not None and name in self._watched:
            buffer, device = self._watched[name]
            buffer.is_state = True
            if not buffer.is_current:
                buffer.put(tensor, device)
        if tensor is None or name not in self._tensors:
            return
        own, at_start = self._tensors[name]
        if version_of(own) != at_start or (own.shape, own.dtype) != (tensor.shape, tensor.dtype):
            return
        for buffer, device in self._watched.values():
            if (bound := buffer.tensor()) is not None and buffer.is_watched and _same_memory(bound, own):
                if not (buffer.is_state or buffer.is_current):  # State arrives under its other name.
                    buffer.put(tensor, device)
                return
        with torch.inference_mode(own.is_inference()):
            own.data.copy_(tensor)


def _same_memory(one: torch.Tensor, other: torch.Tensor) -> bool:
    return (one.data_ptr(), one.shape) == (other.data_ptr(), other.shape)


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
