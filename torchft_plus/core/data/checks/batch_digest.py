"""A fingerprint of a batch that is the same in every process that reads the same samples."""

from __future__ import annotations

import contextlib
import copy
import dataclasses
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple, cast

import numpy as np
import torch
import xxhash

from torchft_plus.core.state.model.composite import leaves
from torchft_plus.core.state.model.digest import plain

LABEL_BITS = (1 << 32) - 1
"""These bits of a fingerprint, and of a sum of fingerprints, depend only on the batches' integers and text."""
_MAX_ELEMENTS = 1 << 14
"""Larger tensors and arrays are sampled evenly, so that a batch of images costs microseconds."""
_MAX_DEPTH = 8
_MAX_SKETCHES = 32
_SKETCH_SIZE = 8
_SCALARS = (bool, int, float, complex, str, type(None))


class Contents(NamedTuple):
    """Hashes of the two kinds of data in a batch."""

    labels: int
    """Integers and text, such as labels, ids and tokens."""
    signals: int
    """Floating-point numbers and images, which augmentation usually changes."""

    def digest(self, position: int, epoch: int) -> int:
        """Return a 64-bit fingerprint of the batch at its place in the stream. See ``LABEL_BITS``."""
        labels, signals = (xxhash.xxh32_intdigest(f"{position} {epoch} {item}".encode()) for item in self)
        return signals << 32 | labels


def contents_of(batch: object) -> Contents:
    """Hash ``batch``."""
    labels = xxhash.xxh3_64()
    signals = xxhash.xxh3_64()
    for is_signal, part in _parts(batch, 0):
        (signals if is_signal else labels).update(_bytes(part))
    return Contents(labels.intdigest(), signals.intdigest())


def digest_of(batch: object) -> int:
    """Return one number for the contents of ``batch``, or 0 if it cannot be hashed."""
    try:
        return contents_of(batch).digest(0, 0)
    except (RuntimeError, TypeError, ValueError):
        return 0


def sketches_of(batch: object) -> list[list[float]]:
    """Return a few projections of each of the first ``Contents.signals``. Unlike a hash, they barely change with rounding."""
    sketches: list[list[float]] = []
    with contextlib.suppress(RuntimeError, TypeError, ValueError):
        for part in [part for is_signal, part in _parts(batch, 0) if is_signal][:_MAX_SKETCHES]:
            values = part.real.double().numpy() if isinstance(part, torch.Tensor) else np.real(np.ravel(part))
            # This generator's numbers are the same in all versions of NumPy.
            directions = np.random.RandomState(0).standard_normal((_SKETCH_SIZE, len(values)))
            sketches.append((directions @ np.nan_to_num(values, posinf=0, neginf=0)).tolist())
    return sketches


class Excerpt:
    """A copy of the few values of a batch that are hashed. It stands for the batch here, whatever is done to that later.

    Raises:
        RuntimeError, TypeError, ValueError: the batch cannot be hashed.
    """

    def __init__(self, batch: object) -> None:
        self.parts = [
            (is_signal, part.clone() if isinstance(part, torch.Tensor) else copy.copy(part))
            for is_signal, part in _parts(batch, 0)
        ]


def _parts(value: object, depth: int) -> Iterator[tuple[bool, Any]]:
    """Yield the scalars and the sampled arrays in ``value``, each after whether it is a signal."""
    if type(value) is Excerpt:
        yield from value.parts
    elif type(value) in _SCALARS or isinstance(value, bytes | bytearray):
        yield isinstance(value, float | complex), value
    elif isinstance(value, torch.Tensor):
        for leaf in leaves(value):
            is_image = leaf.dtype == torch.uint8 and leaf.dim() > 2
            yield is_image or leaf.is_floating_point() or leaf.is_complex(), _sample(leaf.detach()).cpu()
    elif hasattr(value, "__array_interface__"):  # NumPy values and PIL images
        array = np.asarray(value)
        if array.dtype.hasobject:
            yield from _parts(_sample(array).tolist(), depth + 1)
        else:
            is_image = array.dtype == np.uint8 and array.ndim > 2
            yield is_image or array.dtype.kind in "fc", _sample(array)
    elif depth < _MAX_DEPTH:
        for item in _items(value):
            yield from _parts(item, depth + 1)


def _bytes(part: Any) -> Any:
    if isinstance(part, torch.Tensor):
        return plain(part).numpy().data
    if isinstance(part, np.ndarray):
        return part.tobytes()
    return part if isinstance(part, bytes | bytearray) else repr(part).encode(errors="backslashreplace")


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
