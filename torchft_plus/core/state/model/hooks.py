"""Lists the code that has been attached to a model from outside its classes."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from types import MethodType

import torch
from torch import nn

_OF_TORCH = frozenset(vars(nn.Module()))
_OF_MODULES = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
_OF_TENSORS = ("_backward_hooks", "_post_accumulate_grad_hooks")


def hooks_of_module(module: nn.Module) -> Iterator[object]:
    """Yield the hooks of ``module`` itself, and the methods that were replaced on the instance."""
    yield from _hooks(module, _OF_MODULES)
    own = vars(module)
    for name in own.keys() - _OF_TORCH:
        if callable(method := own[name]) and hasattr(type(module), name):
            # Lightning replaces ``forward`` for each call, and then leaves the original on the instance.
            is_bound = isinstance(method, MethodType) and method.__self__ is module
            if not (is_bound and own[name].__func__ is getattr(type(module), name)):
                yield method


def hooks_of_tensor(tensor: torch.Tensor) -> Iterator[object]:
    """Yield the hooks that see the gradient of ``tensor``."""
    return _hooks(tensor, _OF_TENSORS)


def global_hooks() -> Iterator[object]:
    """Yield the hooks that torch runs for every module."""
    return _hooks(nn.modules.module, (f"_global{name}" for name in _OF_MODULES))


def _hooks(owner: object, tables: Iterable[str]) -> Iterator[object]:
    for name in tables:
        if table := getattr(owner, name, None):
            yield from list(table.values())
