"""Reduces batches, gradients and weights to the few numbers that are compared. Changes none of them."""

from __future__ import annotations

import dataclasses
import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, cast

import numpy as np
import torch
import xxhash

from torchft_plus.core.process.object_graph import autograd_inputs, walk
from torchft_plus.core.process.recorder_notes import BatchFingerprint

_MOST_FLOATS = 1 << 18
"""Larger tensors of floating-point numbers are sampled evenly, so that images do not distort the step's time."""
_NARROW = (torch.float16, torch.bfloat16)


def leaves(value: object) -> Iterator[Any]:
    """Yield what the containers in ``value`` hold."""
    items: list[object]
    if isinstance(value, Mapping):
        mapping = cast("Mapping[object, object]", value)
        items = [mapping[key] for key in sorted(mapping, key=str)]
    elif isinstance(value, list | tuple):
        items = list(cast("Sequence[object]", value))
    elif dataclasses.is_dataclass(value):
        items = [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    else:
        yield value
        return
    for item in items:
        yield from leaves(item)


def tensors(value: object) -> list[torch.Tensor]:
    """Return the tensors among the ``leaves``."""
    return [leaf for leaf in leaves(value) if isinstance(leaf, torch.Tensor)]


def local(tensor: Any) -> torch.Tensor:
    """Return this rank's elements of ``tensor``, without autograd."""
    tensor = tensor.detach()
    if hasattr(tensor, "placements"):
        return tensor.to_local()
    if tensor.is_sparse:
        return tensor.coalesce().values()
    return tensor if tensor.layout == torch.strided and not tensor.is_nested else tensor.values()


def print_of(batch: object) -> BatchFingerprint:
    """Identify ``batch`` by its tensors, arrays and text."""
    parts: list[bytes] = []
    floats: list[Any] = [np.zeros(0)]
    for leaf in leaves(batch):
        if isinstance(leaf, str):
            parts.append(leaf.encode(errors="replace"))
        elif isinstance(leaf, np.ndarray):
            array = cast(Any, leaf)
            parts += [] if array.dtype.hasobject else [array.tobytes()]
        elif isinstance(leaf, torch.Tensor) and not leaf.is_meta:
            own = local(leaf)
            parts.append(repr(tuple(own.shape)).encode())
            flat = (torch.view_as_real(own.resolve_conj()) if own.is_complex() else own).reshape(-1)
            if flat.is_floating_point():
                floats.append(flat[:: len(flat) // _MOST_FLOATS | 1].cpu().double().numpy())
            else:
                parts.append(flat.cpu().numpy().tobytes())
    if not parts:
        return BatchFingerprint("")
    # Without arcsinh, the huge numbers of an attention mask would hide all others.
    values = np.arcsinh(np.nan_to_num(np.concatenate(floats)))
    weights = np.random.default_rng(0).uniform(-1, 1, len(values))
    return BatchFingerprint(
        xxhash.xxh3_64_hexdigest(b"".join(parts)), float(values @ weights), float(np.linalg.norm(values))
    )


def elements(some: Sequence[torch.Tensor]) -> int:
    """Return the number of elements. Like the sums below, it is right on average over the ranks."""
    return sum(local(tensor).numel() * _shards(tensor) for tensor in some)


def total(some: Sequence[torch.Tensor]) -> float:
    """Return the sum of the elements."""
    return _sum([local(tensor).sum(dtype=_wide(tensor)).real * _shards(tensor) for tensor in some])


def squares(some: Sequence[torch.Tensor]) -> float:
    """Return the sum of the squares of the elements."""
    norm: Any = torch.linalg.vector_norm  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
    return _sum([norm(local(tensor), dtype=_wide(tensor)).square() * _shards(tensor) for tensor in some])


def is_partial(tensor: Any) -> bool:
    """Return whether ``tensor`` is a DTensor whose ranks each hold a term of a sum."""
    return any(placement.is_partial() for placement in getattr(tensor, "placements", ()))


def is_coarse(loss: torch.Tensor) -> bool:
    """Return whether ``loss`` may have been computed with less precision than float32. GPUs may use TF32 for that."""
    roots: list[Any] = [loss.grad_fn] if loss.grad_fn is not None else []
    return loss.device.type != "cpu" or any(
        "Compiled" in node.name() or any(output.dtype in _NARROW for output in node._input_metadata)
        for node in walk(roots, autograd_inputs)
    )


def _wide(tensor: torch.Tensor) -> torch.dtype:
    return torch.promote_types(tensor.dtype, torch.float32)


def _sum(terms: Sequence[torch.Tensor]) -> float:
    """Wait for the device only once."""
    return (
        float(torch.stack([term.to(terms[0].device, torch.float64) for term in terms]).sum())
        if terms
        else 0.0
    )


def _shards(tensor: Any) -> int:
    placements: Sequence[Any] = getattr(tensor, "placements", ())
    return math.prod(
        tensor.device_mesh.size(axis)
        for axis, placement in enumerate(placements)
        if not placement.is_replicate()
    )
