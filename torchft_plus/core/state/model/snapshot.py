"""A snapshot of the registered state, in the order in which it is sent."""

from __future__ import annotations

from dataclasses import dataclass

import torch
from torch import nn

from torchft_plus.core.state.model.manifest import TensorSpec
from torchft_plus.core.state.model.memory import (
    CACHE_LINE_BYTES,
    dtype_name,
)
from torchft_plus.core.state.model.placement import placement_names
from torchft_plus.core.state.model.sources import (
    CapturedTensor,
)
from torchft_plus.core.state.model.strides import find_views, unusual_strides
from torchft_plus.core.state.model.values import Json


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The registered state at one point in time: references to tensors, and copies of plain values."""

    entries: tuple[tuple[str, CapturedTensor], ...]
    """In the order of the manifest."""
    values: dict[str, Json]
    trees: dict[str, Json]
    attributes: str | None = None
    """See ``ChangedAttributes.capture``."""

    def specs(self) -> tuple[TensorSpec, ...]:
        """Return the tensors as the manifest lists them."""
        specs: list[TensorSpec] = []
        offset = 0
        views = find_views({name: entry.local for name, entry in self.entries}, self._rank_as_base)
        for name, entry in self.entries:
            local = entry.local
            size_bytes = local.nbytes
            is_plain = type(entry.tensor) is torch.Tensor
            placements = None if is_plain else placement_names(entry.tensor)
            specs.append(
                TensorSpec(
                    name=name,
                    dtype=dtype_name(local.dtype),
                    shape=tuple(local.shape),
                    device="cpu" if local.is_cpu else local.device.type,
                    offset=offset,
                    size_bytes=size_bytes,
                    global_shape=None if placements is None else tuple(entry.tensor.shape),
                    placements=placements,
                    shared=entry.shared,
                    strides=unusual_strides(local),
                    view_of=views.get(name),
                    requires_grad=entry.tensor.requires_grad,
                    is_parameter=not is_plain and isinstance(entry.tensor, nn.Parameter),
                )
            )
            offset += size_bytes
        return tuple(specs)

    def _rank_as_base(self, name: str) -> int:
        """Rank candidate bases by how likely a joiner has them: module tensors, then state dicts, then optimizer state."""
        source = name.partition("/")[0]
        return (source in self.trees) + (source in self.values)


def manifest_order(entry: tuple[str, CapturedTensor]) -> tuple[bool, str]:
    """Return the sort key that orders a named tensor in the manifest."""
    name, captured = entry
    return captured.local.nbytes % CACHE_LINE_BYTES != 0, name
