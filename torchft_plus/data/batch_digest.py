"""A fingerprint of a batch that is the same in every process that reads the same samples."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any, cast

import numpy as np
import torch
import xxhash

from torchft_plus.state.model.composite import leaves
from torchft_plus.state.model.digest import plain

_MAX_ELEMENTS = 1 << 14
"""Larger tensors and arrays are sampled evenly, so that a batch of images costs microseconds."""
_MAX_DEPTH = 8
_SCALARS = (bool, int, float, complex, str, type(None))


def batch_digest(batch: object, position: int, epoch: int) -> int:
    """Return a 64-bit fingerprint of ``batch`` at its place in the stream."""
    digest = xxhash.xxh3_64(f"{position} {epoch}".encode())
    _add(digest, batch, 0)
    return digest.intdigest()


def _add(digest: xxhash.xxh3_64, value: object, depth: int) -> None:
    if type(value) in _SCALARS:
        digest.update(repr(value).encode(errors="backslashreplace"))
    elif isinstance(value, bytes | bytearray):
        digest.update(value)
    elif isinstance(value, torch.Tensor):
        for leaf in leaves(value):
            digest.update(plain(_sample(leaf.detach()).cpu()).numpy().data)
    elif hasattr(value, "__array_interface__"):  # NumPy values and PIL images
        array = _sample(np.asarray(value))
        if array.dtype.hasobject:
            _add(digest, array.tolist(), depth + 1)
        else:
            digest.update(array.tobytes())
    elif depth < _MAX_DEPTH:
        for item in _items(value):
            _add(digest, item, depth + 1)


def _sample(array: Any) -> Any:
    flat = array.reshape(-1)
    # An odd step does not keep hitting the same column of rows whose length is a power of two.
    return flat if len(flat) <= _MAX_ELEMENTS else flat[:: len(flat) // _MAX_ELEMENTS | 1]


def _items(value: object) -> Sequence[object]:
    """Return the contents of a container. Sets and opaque objects have none that are stable between processes."""
    if isinstance(value, Mapping):
        mapping = cast("Mapping[object, object]", value)
        return [mapping[key] for key in sorted(mapping, key=str)]
    if isinstance(value, list | tuple):
        items = cast("Sequence[object]", value)
        return [repr(items)] if all(type(item) is int for item in items) else items
    if dataclasses.is_dataclass(value):
        return [getattr(value, field.name, None) for field in dataclasses.fields(value)]
    attributes: dict[str, object] = getattr(value, "__dict__", {})
    return [
        item for _, item in sorted(attributes.items()) if isinstance(item, torch.Tensor | np.ndarray | list)
    ]
