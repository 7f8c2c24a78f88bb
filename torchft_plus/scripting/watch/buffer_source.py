"""Sends and receives the non-persistent buffers of the wrapped models. Each is stored by its model's number and its name."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import torch

from torchft_plus.core.state.model.allocate import allocate
from torchft_plus.core.state.model.composite import version_of
from torchft_plus.core.state.model.manifest import TensorSpec
from torchft_plus.core.state.model.sources import CapturedTensor
from torchft_plus.core.state.model.transient_source import NAME, TransientSource
from torchft_plus.scripting.watch.watched_buffer import WatchedBuffer


class BufferSource(TransientSource):
    """The tensors that were bound to non-persistent buffers when training began, and the buffers that are state.

    Unless it is state, a tensor that a module binds later is a cache, whose size the module may remember, and stays its own.
    All donors therefore list the same tensors.
    """

    def __init__(self) -> None:
        super().__init__()
        self._tensors: dict[str, tuple[torch.Tensor, int]] = {}
        self._watched: dict[str, tuple[WatchedBuffer, torch.device]] = {}

    def add_model(self, buffers: Iterable[WatchedBuffer], device: torch.device) -> None:
        """Include the buffers of a wrapped model, which is on ``device``."""
        for buffer in buffers:
            self._watched[f"{NAME}/written {buffer.name}"] = buffer, device

    def training_begins(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Include these plain tensors, by name."""
        self._tensors = {f"{NAME}/{name}": (tensor, version_of(tensor)) for name, tensor in tensors.items()}

    def written(self) -> dict[str, torch.Tensor]:
        found = {name: buffer.committed() for name, (buffer, _) in self._watched.items() if buffer.is_state}
        return {name: tensor for name, tensor in found.items() if tensor is not None}

    def for_joiner(self) -> dict[str, torch.Tensor]:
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
