"""Finds the tensors in a forward's output, which may be nested in containers, dataclasses or plain objects."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from types import BuiltinFunctionType, FunctionType, GeneratorType, MethodType, ModuleType
from typing import Any, cast

import torch
from torch import nn

from torchft_plus.core.process.object_graph import walk

MAX_DEPTH = 6
MAX_OBJECTS = 10_000
_LEAVES: Any = (
    *(str, bytes, int, float, complex, type(None), type, torch.dtype, torch.device, nn.Module),
    *(FunctionType, MethodType, BuiltinFunctionType, GeneratorType, ModuleType),
)
_COMMON_LEAVES = frozenset({bool, int, type(None), torch.dtype, torch.device})
"""Dismissed without a call. The cache in a language model's output has several for each layer."""


def graph_tensors(output: object) -> Iterator[torch.Tensor]:
    """Yield each tensor in ``output`` that has a ``grad_fn``, once.

    The search covers mappings, sequences, sets and object attributes (``__dict__`` and ``__slots__``), up to
    ``MAX_DEPTH`` levels and ``MAX_OBJECTS`` objects. It does not evaluate properties or advance generators.
    """
    for count, value in enumerate(walk(filter(_is_wanted, [output]), _parts, levels=MAX_DEPTH)):
        if isinstance(value, torch.Tensor):
            yield value
        elif count >= MAX_OBJECTS:
            return


def _is_wanted(value: object) -> bool:
    return value.grad_fn is not None if isinstance(value, torch.Tensor) else not isinstance(value, _LEAVES)


def _parts(value: object) -> list[object]:
    if isinstance(value, torch.Tensor):
        return []
    parts: list[object] = []
    if isinstance(value, Mapping):
        parts += cast("Mapping[Any, object]", value).values()
    elif isinstance(value, list | tuple | set | frozenset):
        parts += cast("list[object]", value)
    attributes = getattr(value, "__dict__", None)
    if isinstance(attributes, dict):
        parts += cast("dict[str, object]", attributes).values()
    for kind in type(value).__mro__:
        if "__slots__" not in kind.__dict__:
            continue
        slots = kind.__dict__["__slots__"]
        for name in (slots,) if isinstance(slots, str) else slots:
            descriptor = kind.__dict__.get(name)
            if type(descriptor).__name__ == "member_descriptor":
                parts.append(getattr(value, name, None))
    return [part for part in parts if type(part) not in _COMMON_LEAVES and _is_wanted(part)]
