"""Finds out whether a model's forward has collected something, such as a metric, by comparing what it can reach."""

from __future__ import annotations

import functools
import itertools
import sys
import zlib
from collections import deque
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from numbers import Number
from types import CodeType, FunctionType, MethodType, ModuleType
from typing import Any

import numpy as np
import torch
import transformers
from torch import nn

_LIBRARIES = frozenset(("torch", "transformers", "peft", "accelerate", "deepspeed", "torchft_plus"))
_KEPT_BY_TORCH = ("training", "_parameters", "_modules")
_MOST_VALUES = 200_000
_SMALL_TENSOR = 64
"""The elements of such a tensor are compared, because a write through ``data`` leaves its version unchanged."""


@dataclass(frozen=True)
class Snapshot:
    """What was reachable at one moment. Two snapshots are equal if nothing in it has changed."""

    summaries: list[object]
    is_complete: bool
    """False if more than ``_MOST_VALUES`` values were reachable."""
    values: dict[int, object] = field(compare=False)
    """Keeps the values alive, so that no later one has the same ``id``."""


def inside(model: nn.Module) -> Snapshot:
    """Return a snapshot of the attributes of the modules that do not come from a library."""
    roots = [value for module in filter(_is_own_module, model.modules()) for value in _attributes(module)]
    return _walk(model, roots, follows_code=False)


def outside(model: nn.Module) -> Snapshot:
    """Return a snapshot of the globals, closures and class attributes that those modules and all forward hooks name."""
    roots: list[Any] = []
    for module in model.modules():
        roots += module._forward_pre_hooks.values()  # pyright: ignore[reportPrivateUsage]
        roots += module._forward_hooks.values()  # pyright: ignore[reportPrivateUsage]
        roots += filter(callable, vars(module).values())
        roots += type(module).__mro__
    return _walk(model, roots, follows_code=True)


def _walk(model: nn.Module, roots: list[Any], follows_code: bool) -> Snapshot:
    seen: dict[int, object] = {id(module): module for module in model.modules()}
    summaries: list[object] = []
    queue = deque(roots)
    while queue and len(summaries) < _MOST_VALUES:
        value = queue.popleft()
        if value is None or isinstance(value, Number | str | bytes | np.generic):
            summaries.append(repr(value))
        elif id(value) not in seen:
            seen[id(value)] = value
            found = _named_by(value) if callable(value) and follows_code else ()
            parts = list(itertools.islice(itertools.chain(_held_by(value), found), _MOST_VALUES))
            summaries.append((len(parts), _contents(value)))
            queue += parts
    return Snapshot(summaries, not queue, seen)


def _contents(value: Any) -> object:
    if isinstance(value, torch.Tensor):
        version = 0 if value.is_inference() else value._version  # pyright: ignore[reportPrivateUsage]
        is_plain = type(value) is torch.Tensor and value.layout == torch.strided and not value.is_meta
        is_small = is_plain and value.numel() <= _SMALL_TENSOR
        return id(value), version, str(value.tolist()) if is_small else ""  # pyright: ignore[reportUnknownMemberType, reportUnknownArgumentType]
    if isinstance(value, np.ndarray):
        return zlib.crc32(value.tobytes())
    return None


def _held_by(value: Any) -> list[Any]:
    """Return the items or attributes of ``value``, as a copy, because another thread may change them."""
    if isinstance(value, dict):
        return [*value, *value.values()]  # pyright: ignore[reportUnknownVariableType, reportUnknownMemberType]
    if isinstance(value, list | tuple | set | deque):
        return list(value)  # pyright: ignore[reportUnknownArgumentType]
    if isinstance(value, type | ModuleType | torch.Tensor | transformers.Trainer):
        return []
    if type(value).__module__ == "logging":
        return []
    if _package(type(value)) in _LIBRARIES and not isinstance(value, transformers.PretrainedConfig):
        return []
    return _attributes(value)


def _attributes(value: Any) -> list[Any]:
    named = dict(getattr(value, "__dict__", {}))
    slots = (name for kind in type(value).__mro__ for name in vars(kind).get("__slots__", ()))
    named |= {name: getattr(value, name, None) for name in slots if not name.startswith("__")}
    hidden = _KEPT_BY_TORCH if isinstance(value, nn.Module) else ()
    return [one for name, one in named.items() if name not in hidden]


def _named_by(code: Any) -> Iterable[Any]:
    """Return the values that a call of ``code`` can reach without its arguments."""
    if isinstance(code, MethodType):
        return code.__func__, code.__self__, type(code.__self__)
    if isinstance(code, functools.partial):
        return code.func, code.args, code.keywords  # pyright: ignore[reportUnknownVariableType, reportUnknownMemberType]
    if not isinstance(code, type | FunctionType):
        return (type(code),)
    if _package(code) in _LIBRARIES or _package(code) in sys.stdlib_module_names:
        return ()
    if isinstance(code, type):
        methods = (classmethod, staticmethod)
        return [
            getattr(one, "__func__", None) if isinstance(one, methods) else one for one in vars(code).values()
        ]
    names = sorted(set(_names_in(code.__code__)))
    found = [code.__globals__[name] for name in names if name in code.__globals__]
    for module in [one for one in found if isinstance(one, ModuleType)]:
        found += [vars(module)[name] for name in names if name in vars(module)]
    return [*found, *_closure_of(code), code.__defaults__]


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _closure_of(function: FunctionType) -> Iterator[Any]:
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # The variable has no value yet.
            yield None


def _is_own_module(module: nn.Module) -> bool:
    """FSDP2 gives a module a subclass of its own, so the base classes count too."""
    kinds = (kind for kind in type(module).__mro__ if issubclass(kind, nn.Module))
    return any(_package(kind) not in _LIBRARIES for kind in kinds)


def _package(definition: type | FunctionType) -> str:
    return str(definition.__module__).partition(".")[0]
