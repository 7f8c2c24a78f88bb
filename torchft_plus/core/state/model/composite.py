"""Tensors that consist of other tensors: subclasses with ``__tensor_flatten__``, and sparse tensors."""

from __future__ import annotations

from typing import Any, cast

import torch
from torch import nn
from torch.distributed.tensor import DTensor

_PLAIN = (torch.Tensor, nn.Parameter)
_COMPRESSED_ROWS = (torch.sparse_csr, torch.sparse_bsr)


def local_of(tensor: torch.Tensor) -> torch.Tensor:
    """Return the local shard of a DTensor, or the tensor itself."""
    return tensor._local_tensor if isinstance(tensor, DTensor) else tensor  # pyright: ignore[reportPrivateUsage]


def version_of(tensor: torch.Tensor) -> int:
    """Return autograd's version counter, which all views of a tensor share, or 0 for an inference tensor, which has none."""
    return 0 if tensor.is_inference() else tensor._version  # pyright: ignore[reportPrivateUsage]


def parts_of(tensor: torch.Tensor) -> dict[str, torch.Tensor] | None:
    """Return the tensors that hold the data of ``tensor`` on this rank, or None if it has memory of its own."""
    if type(tensor) not in _PLAIN:
        tensor = local_of(tensor)
        if hasattr(tensor, "__tensor_flatten__"):
            names: list[str] = cast("Any", tensor).__tensor_flatten__()[0]
            return {name: getattr(tensor, name) for name in names}
    layout = tensor.layout
    if layout is torch.strided or tensor.is_mkldnn:
        return None
    tensor = tensor.detach()
    if layout is torch.sparse_coo:
        return {"indices": tensor._indices(), "values": tensor._values()}  # pyright: ignore[reportPrivateUsage]
    rows = layout in _COMPRESSED_ROWS
    return {
        "compressed": tensor.crow_indices() if rows else tensor.ccol_indices(),
        "indices": tensor.col_indices() if rows else tensor.row_indices(),
        "values": tensor.values(),
    }


def leaves(tensor: torch.Tensor) -> list[torch.Tensor]:
    """Return the plain tensors that hold the data of ``tensor`` on this rank."""
    parts = parts_of(tensor)
    return [local_of(tensor)] if parts is None else [leaf for part in parts.values() for leaf in leaves(part)]


def sparse_from(
    parts: dict[str, torch.Tensor], layout: torch.layout, shape: list[int], coalesced: bool
) -> torch.Tensor:
    """Inverse of ``parts_of`` for a sparse tensor. Indices are checked, since they come from another process."""
    indices = parts["indices"]
    values = parts["values"]
    if layout is torch.sparse_coo:
        return torch.sparse_coo_tensor(indices, values, shape, is_coalesced=coalesced, check_invariants=True)
    return torch.sparse_compressed_tensor(
        parts["compressed"], indices, values, shape, layout=layout, check_invariants=True
    )
