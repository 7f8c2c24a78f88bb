"""Cheap ways to tell whether tensors have changed."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import torch
import xxhash

from torchft_plus.core.reduce.local_tensors import local_part


def version(tensor: torch.Tensor) -> tuple[int, int]:
    """Return the identity and the version counter, which misses writes through ``.data`` and by collectives."""
    return id(tensor), local_part(tensor)._version  # pyright: ignore[reportPrivateUsage]


def gradient_versions(parameters: Iterable[torch.Tensor]) -> list[object]:
    """Return ``version`` of the gradients, in a form that only ``==`` can use. Plain ones cost no Python call."""
    gradients: list[Any] = [parameter.grad for parameter in parameters]
    plain = torch.Tensor
    counters = [
        gradient._version if type(gradient) is plain else gradient is not None and version(gradient)  # pyright: ignore[reportPrivateUsage]
        for gradient in gradients
    ]
    return [*map(id, gradients), *counters]


@torch.no_grad()
def content(tensor: torch.Tensor | None) -> torch.Tensor | None:
    """Norm and sum of the local part, on its device. It reads the whole tensor, and does not wait for the device."""
    if tensor is None:
        return None
    local = local_part(tensor).detach()
    if type(local) is not torch.Tensor or local.layout != torch.strided or not local.is_floating_point():
        return None
    wide = torch.promote_types(local.dtype, torch.float32)
    norm: torch.Tensor = torch.linalg.vector_norm(local, dtype=wide)  # pyright: ignore
    return torch.stack([norm, local.sum(dtype=wide)]).double().nan_to_num()  # pyright: ignore[reportUnknownArgumentType]


def read(contents: Sequence[torch.Tensor | None]) -> list[tuple[float, float] | None]:
    """Results of ``content`` as numbers, with one wait for the device."""
    present = [fingerprint for fingerprint in contents if fingerprint is not None]
    stacked = (
        torch.stack([fingerprint.to(present[0].device) for fingerprint in present])
        if present
        else torch.empty(0)
    )
    rows: list[list[float]] = stacked.tolist()  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
    pairs = ((row[0], row[1]) for row in rows)
    return [None if fingerprint is None else next(pairs) for fingerprint in contents]


def of_gradients(parameters: Iterable[torch.Tensor]) -> tuple[float, int]:
    """Return the norm of this rank's gradients, and a hash that two different gradients almost never share."""
    gradients = [parameter.grad for parameter in parameters]
    contents = [content(gradient) for gradient in gradients]
    # Gradients of different samples can have the same values in other places, such as the rows of an embedding.
    places = [
        _extremes(local_part(gradient))
        for gradient, summary in zip(gradients, contents, strict=True)
        if gradient is not None and summary is not None
    ]
    found = read([*contents, *places])
    norm = sum(pair[0] * pair[0] for pair in found[: len(contents)] if pair is not None) ** 0.5
    return norm, xxhash.xxh3_64_intdigest(repr(found).encode())


@torch.no_grad()
def _extremes(local: torch.Tensor) -> torch.Tensor | None:
    """Return the indices of the smallest and the largest element, in the form of ``content``."""
    return torch.stack([local.argmin(), local.argmax()]).double() if local.numel() else None
