"""Finds out whether a model's forward has collected something, such as a metric, by comparing what it can reach."""

from __future__ import annotations

import dis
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
_MOST_ARRAY_BYTES = 64 << 20
_SMALL_TENSOR = 64
"""The elements of such a tensor are compared, because a write through ``data`` leaves its version unchanged."""


@dataclass(frozen=True)
class Snapshot:
    """What was reachable at one moment. Two snapshots are equal if nothing in it has changed."""

    summaries: list[object]
    is_complete: bool
    """False if too much was reachable, or if a value could not be read."""
    values: dict[int, object] = field(compare=False)
    """Keeps the values alive, so that no later one has the same ``id``."""


def snapshot(model: nn.Module) -> Snapshot:
    """Return a snapshot of what the script's modules and forward hooks can reach.

    That is their attributes, and the globals, closures and class attributes that their code names.
    """
    roots: list[Any] = []
    for module in model.modules():
        roots += _attributes(module) if _runs_own_code(module) else filter(callable, vars(module).values())
        roots += _hooks_of(module)
        roots += type(module).__mro__
    return _walk(model, roots)


def _walk(model: nn.Module, roots: list[Any]) -> Snapshot:
    seen: dict[int, object] = {id(module): module for module in model.modules()}
    summaries: list[object] = []
    queue = deque(roots)

    def visit(value: Any) -> None:
        if value is None or isinstance(value, Number | str | bytes | np.generic):
            summaries.append(repr(value))
        elif id(value) not in seen:
            seen[id(value)] = value
            found = _named_by(value) if callable(value) else ()
            parts = list(itertools.islice(itertools.chain(_held_by(value), found), _MOST_VALUES))
            summaries.append((len(parts), _contents(value)))
            queue.extend(parts)

    is_readable = True
    while queue and len(summaries) < _MOST_VALUES:
        try:
            visit(queue.popleft())
        except Exception:  # noqa: BLE001 - A value may be any object of the script's.
            is_readable = False
    return Snapshot(summaries, is_readable and not queue, seen)


def _contents(value: Any) -> object:
    if isinstance(value, torch.Tensor):
        version = 0 if value.is_inference() else value._version  # pyright: ignore[reportPrivateUsage]
        is_plain = type(value) is torch.Tensor and value.layout == torch.strided and not value.is_meta
        is_small = is_plain and value.numel() <= _SMALL_TENSOR
        return id(value), version, str(value.tolist()) if is_small else ""  # pyright: ignore[reportUnknownMemberType, reportUnknownArgumentType]
    if isinstance(value, np.ndarray) and value.flags.writeable:
        if value.nbytes > _MOST_ARRAY_BYTES:
            raise OverflowError("the array is too large to be compared")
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
    uses = sorted(set(_uses_in(code.__code__)))
    names = [name for name, _ in uses]
    found = [code.__globals__.get(name) for name, is_global in uses if is_global]
    for module in [one for one in found if isinstance(one, ModuleType)]:
        found += [vars(module)[name] for name in names if name in vars(module)]
    return [*found, *_closure_of(code), code.__defaults__]


def _uses_in(code: CodeType) -> Iterator[tuple[str, bool]]:
    """Yield each name in ``code``, and whether it is a global's and not an attribute's."""
    for instruction in dis.get_instructions(code):
        if isinstance(instruction.argval, CodeType):
            yield from _uses_in(instruction.argval)
        elif instruction.opcode in dis.hasname:
            yield instruction.argval, instruction.opname.endswith("_GLOBAL")


def _closure_of(function: FunctionType) -> Iterator[Any]:
    for cell in function.__closure__ or ():
        try:
            yield cell.cell_contents
        except ValueError:  # The variable has no value yet.
            yield None


def _hooks_of(module: nn.Module) -> list[Any]:
    return [*module._forward_pre_hooks.values(), *module._forward_hooks.values()]  # pyright: ignore[reportPrivateUsage]


def _runs_own_code(module: nn.Module) -> bool:
    """FSDP2 gives a module a subclass of its own, so the base classes count too."""
    kinds = (kind for kind in type(module).__mro__ if issubclass(kind, nn.Module))
    hooks = (getattr(hook, "func", hook) for hook in _hooks_of(module))
    return any(_package(code) not in _LIBRARIES for code in (*kinds, *hooks))


def _package(code: object) -> str:
    return str(getattr(code, "__module__", "")).partition(".")[0]
