"""Describes what modules hold beside their registered state, so that two looks show what a forward has changed."""

from __future__ import annotations

import itertools
import numbers
from collections import deque
from collections.abc import Container, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, cast

import torch
from torch import nn

from torchft_plus.core.process.code_origin import is_library
from torchft_plus.core.process.object_graph import FrozenDict
from torchft_plus.core.state.model.composite import version_of
from torchft_plus.core.state.model.watched_modules import (
    MAX_ITEMS,
    OF_DEEPSPEED,
    OF_TORCH,
    is_of_script,
    keeps_only_statistics,
)


@dataclass(frozen=True, slots=True)
class _Tensors:
    versions: list[tuple[int, int]]
    alive: list[torch.Tensor] = field(compare=False)
    """A new tensor may get the id of one that is gone."""


def marks_of(
    modules: Mapping[str, nn.Module],
    local_buffers: Container[tuple[int, str]],
    followed: Container[tuple[int, str]],
) -> dict[str, object]:
    """Return a mark for each number and tensor in the attributes and unreduced buffers of ``modules``, by its path.

    Args:
        modules: All submodules, by path.
        local_buffers: The persistent buffers that are not reduced, each as the id of its module and its name.
        followed: Likewise, the non-persistent buffers that are reduced once they are written.
    """
    marks: dict[str, object] = {}
    for path, module in modules.items():
        if keeps_only_statistics(module):
            continue
        own = vars(module)
        is_script = is_of_script(module)
        held = {name: own[name] for name in own.keys() - OF_TORCH if is_script or name[:1] != "_"}
        for name, buffer in own["_buffers"].items():
            if (id(module), name) in followed:
                continue
            if name in own["_non_persistent_buffers_set"] or (
                is_script and (id(module), name) in local_buffers
            ):
                held[name] = buffer
        for name, value in held.items():
            if not name.startswith(OF_DEEPSPEED):
                marks.update(_marks(f"{path}.{name}", value, is_script))
    return marks


def _marks(key: str, value: Any, is_script: bool) -> Iterator[tuple[str, object]]:
    if isinstance(value, numbers.Number):
        yield key, repr(value)
        return
    items = list(itertools.islice(_items(value), MAX_ITEMS))
    yield from ((f"{key}[{name!r}]", repr(item)) for name, item in items if isinstance(item, numbers.Number))
    is_list = isinstance(value, list)  # A list of single numbers collects losses.
    tensors = [
        item
        for item in (value, *(item for _, item in items))
        if isinstance(item, torch.Tensor) and (item.dim() or not is_list)
        # The script's next forward may detach an activation and use it, like the hidden state of an RNN.
        if not item.requires_grad or (is_script and _is_activation(item))
    ]
    if tensors:
        versions = [(id(one), version_of(one)) for one in tensors]
        yield key, _Tensors(versions, tensors)


def _is_activation(tensor: torch.Tensor) -> bool:
    """Parameters are none, and neither are the views that FSDP1 puts in their place."""
    base = tensor._base  # pyright: ignore[reportPrivateUsage]
    return not (tensor if base is None else base).is_leaf


def _items(value: Any) -> Iterable[tuple[object, Any]]:
    """Return the entries of a container, or the public attributes of one of the script's objects."""
    if isinstance(value, dict | FrozenDict):
        return cast("dict[object, Any]", value).items()
    if isinstance(value, list | tuple | deque):
        return enumerate(cast("Iterable[Any]", value))
    if is_library(value.__class__.__module__):
        return ()
    return [(name, item) for name, item in list(getattr(value, "__dict__", {}).items()) if name[:1] != "_"]
