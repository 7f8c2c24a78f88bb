"""Placements of DTensors by name, and DTensors on the meshes that this process already has."""

from __future__ import annotations

import re
from collections.abc import Iterable

import torch
from torch.distributed.tensor import DTensor, Partial, Placement, Replicate, Shard

from torchft_plus.core.state.errors import StateError


def placement_names(tensor: torch.Tensor) -> tuple[str, ...] | None:
    """Return the placements of a DTensor as the manifest names them, or None for another tensor."""
    if not isinstance(tensor, DTensor):
        return None
    return tuple(_placement_name(placement) for placement in tensor.placements)


def _placement_name(placement: Placement) -> str:
    if type(placement) is Replicate:
        return "R"
    if type(placement) is Shard:
        return f"S({placement.dim})"
    return repr(placement)


def as_dtensor(
    local: torch.Tensor,
    name: str,
    placements: tuple[str, ...],
    shape: tuple[int, ...],
    known: Iterable[torch.Tensor],
    strides: tuple[int, ...] | None = None,
) -> DTensor:
    """Return a DTensor around ``local``, on the mesh of the most similar tensor in ``known``.

    Raises:
        StateError: none has a mesh that fits, or a placement cannot be made.
    """
    like: DTensor | None = None
    for tensor in known:
        if isinstance(tensor, DTensor) and tensor.device_mesh.ndim == len(placements):
            if placement_names(tensor) == placements and tuple(tensor.shape) == shape:
                like = tensor
                break
            if like is None:
                like = tensor
    if like is None:
        raise StateError(f"tensor {name!r} is a DTensor at the donor, and no parameter here has such a mesh")
    own = dict(zip(placement_names(like) or (), like.placements, strict=True))
    return DTensor.from_local(
        local,
        like.device_mesh,
        [own[text] if text in own else _placement(text, name) for text in placements],
        run_check=False,
        shape=torch.Size(shape),
        stride=strides or torch.empty(shape, device="meta").stride(),
    )


def _placement(text: str, name: str) -> Placement:
    for placement in (Replicate(), Partial("sum"), Partial("avg"), Partial("max"), Partial("min")):
        if _placement_name(placement) == text:
            return placement
    match = re.fullmatch(r"S\((\d{1,2})\)", text)
    if match is None:
        raise StateError(
            f"tensor {name!r} has the placement {text[:40]!r}, which cannot be reconstructed from a manifest"
        )
    return Shard(int(match.group(1)))
