"""Non-persistent buffers. A joiner receives them, but they are neither saved nor part of the digest.

A checkpoint must not have them, because a script that resumes may build other ones, such as a longer rotary table.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import replace

import torch

from torchft_plus.state.model.allocate import allocate
from torchft_plus.state.model.composite import version_of
from torchft_plus.state.model.manifest import TensorSpec
from torchft_plus.state.model.registry import StateRegistry
from torchft_plus.state.model.snapshot import Snapshot, manifest_order
from torchft_plus.state.model.sources import Captured, CapturedTensor, Source

NAME = "non-persistent buffers"


class TransientSource(Source):
    """The tensors that were bound to non-persistent buffers when training began.

    A tensor that a module binds later is a cache, whose size the module may remember, and stays its own. All donors
    therefore list the same tensors. They are copied only when a joiner asks for the state.

    Args:
        tensors: plain tensors by name.
    """

    def __init__(self, tensors: Mapping[str, torch.Tensor]) -> None:
        super().__init__(NAME, shared=False)
        self._tensors = {f"{NAME}/{name}": (tensor, version_of(tensor)) for name, tensor in tensors.items()}

    def capture(self) -> Captured:
        return Captured()

    def for_joiner(self) -> dict[str, CapturedTensor]:
        """Return copies in host memory, which no forward can change during the download."""
        captured = Captured()
        for name, (tensor, _) in self._tensors.items():
            copy = tensor.detach().to("cpu", copy=True, memory_format=torch.contiguous_format)
            captured.add(name, copy, shared=False)
        return captured.entries

    def target(self, spec: TensorSpec, own: CapturedTensor | None) -> torch.Tensor:
        return allocate(spec, self.related(spec))

    def related(self, spec: TensorSpec) -> Iterable[torch.Tensor]:
        return ()

    def can_replace(self, name: str) -> bool:
        return True

    def replace(self, name: str, tensor: torch.Tensor | None) -> None:
        """Take the donor's values, unless this process has written its own, which may be newer."""
        if tensor is None or name not in self._tensors:
            return
        own, at_start = self._tensors[name]
        if version_of(own) == at_start and (own.shape, own.dtype) == (tensor.shape, tensor.dtype):
            with torch.inference_mode(own.is_inference()):
                own.data.copy_(tensor)


def with_transient_buffers(snapshot: Snapshot, registry: StateRegistry) -> Snapshot:
    """Return what a joiner is sent, given a snapshot of ``registry``."""
    source = registry.sources.get(NAME)
    if not isinstance(source, TransientSource):
        return snapshot
    entries = sorted([*snapshot.entries, *source.for_joiner().items()], key=manifest_order)
    return replace(snapshot, entries=tuple(entries))
