"""Lists the objects near a loader, by paths that also lead through a copy of it. This runs none of the script's code."""

from __future__ import annotations

import itertools
import pickle
import random
from collections.abc import Container
from types import FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch

from torchft_plus.core.process.object_graph import FrozenDict, instance_dict, walk

type Path = tuple[Any, ...]
"""Names of attributes, keys and indices."""
type _Place = tuple[Path, Any]
MISSING: Any = object()
SCALARS = frozenset({bool, int, float, str, bytes, type(None)})
OF_SCRIPT = ("dataset", "sampler", "batch_sampler", "collate_fn")
"""The attributes in which a loader holds the script's objects. ``parts_near`` prefers them to other paths."""

_MAX_PARTS = 256
_MAX_DEPTH = 6
_MAX_ITEMS = 64
"""A larger container holds samples, and is not searched."""
_MAX_ATTRIBUTES = 256
_MAX_ARRAY_BYTES = 1 << 27
_RUNS_BY_ITSELF = ("logging", "threading", "queue", "multiprocessing", "concurrent")


def parts_near(loader: object, left_out: Container[int]) -> dict[Path, Any]:
    """Return the objects, containers and arrays that ``loader`` leads to, nearest first. ``left_out`` has ids."""

    def is_wanted(place: _Place) -> bool:
        return id(place[1]) not in left_out and is_part(place[1])

    roots = filter(is_wanted, [((), loader)])
    places = walk(
        roots,
        lambda place: filter(is_wanted, _below(*place)),
        levels=_MAX_DEPTH + 1,
        key=lambda place: id(place[1]),
    )
    return dict(itertools.islice(places, _MAX_PARTS))


def _below(path: Path, part: Any) -> list[_Place]:
    if is_long(part) or issubclass(type(part), torch.nn.Module):
        return []
    items = contents(part).copy()
    if "dataset" in items:  # Lightning also stores a loader's arguments under other names.
        items = {name: items[name] for name in OF_SCRIPT if name in items} | items
    return [((*path, key), item) for key, item in items.items() if key != "_iterator"]


def contents(part: Any) -> dict[Any, Any]:
    """Return the attributes or items of ``part``. Except for a sequence or a frozendict, changing the result changes ``part``."""
    kind: Any = type(part)
    if kind is dict:
        return part
    if kind in (list, tuple):
        return dict(enumerate(part))
    if kind is FrozenDict:
        return dict(part)
    return instance_dict(part)


def name_of(path: Path) -> str:
    """Return ``path`` as a message shows it."""
    return ".".join(str(key) for key in path if key != "base_dataloader")


def find(loader: object, path: Path) -> Any:
    """Return what ``path`` leads to, or ``MISSING``."""
    for key in path:
        loader = contents(loader).get(key, MISSING)
    return loader


def summary(value: Any, depth: int = 2) -> object:
    """Return something small that differs if two ranks have different values. It is None for an empty value."""
    kind: Any = type(value)
    if kind in SCALARS or kind is range:
        if value is None:
            return None
        return repr(value[:256] if kind in (str, bytes) else value)
    if kind in (random.Random, np.random.Generator, np.random.RandomState):
        return hash(pickle.dumps(value))
    if kind is torch.Generator:
        return value.initial_seed()
    if kind is np.ndarray or (kind is torch.Tensor and value.is_cpu and value.layout == torch.strided):
        corner = value[(0,) * (value.ndim - 1)][:8] if value.ndim and all(value.shape) else value
        return tuple(value.shape), repr(corner.tolist())
    is_sequence = kind in (list, tuple)
    if (is_sequence or kind in (dict, FrozenDict)) and not value:
        return None
    items: Any = value if is_sequence else contents(value).values()
    return kind, [summary(item, depth - 1) for item in list(itertools.islice(items, 16 if depth else 0))]


def is_long(value: Any) -> bool:
    """Return whether ``value`` is a list that is too long to look at every item."""
    kind: Any = type(value)
    return kind is list and len(value) > _MAX_ITEMS


def is_part(value: Any) -> bool:
    """Return whether ``parts_near`` lists ``value``."""
    kind: Any = type(value)
    if kind in (list, tuple, dict, FrozenDict):
        return kind is list or len(value) <= _MAX_ITEMS
    if kind is np.ndarray:
        return value.nbytes <= _MAX_ARRAY_BYTES
    if kind is torch.Tensor:
        return not value.is_inference()
    if issubclass(kind, type | ModuleType | FunctionType | MethodType | torch.Tensor | np.ndarray):
        return False
    if str(kind.__module__).partition(".")[0] in _RUNS_BY_ITSELF:
        return False
    return bool(kind.__dictoffset__) and len(contents(value)) <= _MAX_ATTRIBUTES
