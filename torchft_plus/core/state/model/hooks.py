"""Lists the code that has been attached to a model from outside its classes."""

from __future__ import annotations

from operator import attrgetter
from types import MethodType

import torch
from torch import nn

_OF_TORCH = frozenset(vars(nn.Module()))
_OF_MODULES = ("_forward_pre_hooks", "_forward_hooks", "_backward_pre_hooks", "_backward_hooks")
tables_of_module = attrgetter(*_OF_MODULES)
tables_of_tensor = attrgetter("_backward_hooks", "_post_accumulate_grad_hooks")


def hooks_of_module(module: nn.Module) -> list[object]:
    """Return the hooks of ``module`` itself, and the methods that were replaced on the instance."""
    hooks = [hook for table in tables_of_module(module) if table for hook in tuple(table.values())]
    own = vars(module)
    for name in own.keys() - _OF_TORCH:
        if callable(method := own[name]) and hasattr(type(module), name):
            # Lightning replaces ``forward`` for each call, and then leaves the original on the instance.
            is_bound = isinstance(method, MethodType) and method.__self__ is module
            if not (is_bound and own[name].__func__ is getattr(type(module), name)):
                hooks.append(method)
    return hooks


def hooks_of_tensor(tensor: torch.Tensor) -> list[object]:
    """Return the hooks that see the gradient of ``tensor``."""
    return [hook for table in tables_of_tensor(tensor) if table for hook in tuple(table.values())]


def global_hooks() -> list[object]:
    """Return the hooks that torch runs for every module."""
    tables = [getattr(nn.modules.module, f"_global{name}", None) for name in _OF_MODULES]
    return [hook for table in tables if table for hook in tuple(table.values())]
