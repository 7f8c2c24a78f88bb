"""Which classes may be named in state that comes from another process, and how they are found.

A name never causes an import, and instances are filled in without calling their class. That is weaker than pickle on
purpose: a peer cannot name a function, nor a class of a library that the state has nothing to do with.
"""

from __future__ import annotations

import dataclasses
import enum
import functools
import os
import sys
from argparse import Namespace
from collections.abc import Collection, Iterator
from types import MemberDescriptorType, SimpleNamespace
from typing import Any

from torch import nn
from torch.optim import Optimizer
from torch.optim.lr_scheduler import LRScheduler

from torchft_plus.core.process.code_origin import is_in_project
from torchft_plus.core.state.errors import StateError

_found: dict[str, type] = {}


def class_name(kind: type) -> str:
    """Return the name under which ``find_class`` finds ``kind`` in another process of the same script."""
    name = _name(kind)
    _found[name] = kind
    return name


def _name(kind: type) -> str:
    return f"{getattr(kind, '__module__', '')}.{kind.__qualname__}"


def find_class(name: str, path: str) -> type:
    """Return the class of this process that has ``name``.

    Raises:
        StateError: there is none.
    """
    # Searching the class tree also finds classes that are defined in a function.
    kind = _found.get(name) or next(
        (candidate for candidate in _all_classes() if _name(candidate) == name), None
    )
    if kind is None:
        raise StateError(
            f"{path} is a {name[:200]} at the donor, and this process has no such class yet: import or define it "
            "before the first step"
        )
    return _found.setdefault(name, kind)


def _all_classes() -> Iterator[type]:
    seen: set[int] = set()
    pending: list[type] = [object]
    while pending:
        kind = pending.pop()
        yield kind
        children = [child for child in type.__subclasses__(kind) if id(child) not in seen]
        seen.update(map(id, children))
        pending += children


def packages_of(kind: type) -> frozenset[str]:
    """Return the top-level packages that define ``kind`` and its bases, without torch and the standard library."""
    packages = frozenset(base.__module__.partition(".")[0] for base in kind.__mro__)
    return packages - {"torch"} - sys.stdlib_module_names


def is_record(kind: type) -> bool:
    """Return whether ``kind`` is an enum or a named tuple, which hold nothing but their values."""
    is_named_tuple = issubclass(kind, tuple) and hasattr(kind, "_fields")
    return issubclass(kind, enum.Enum) or (is_named_tuple and not _acts(kind))


def _acts(kind: type) -> bool:
    """Return whether an instance can pose as a function, or runs code when it is freed."""
    return any(name in vars(base) for base in kind.__mro__ for name in ("__call__", "__del__"))


def member_of(kind: type[enum.Enum], value: object) -> enum.Enum:
    """Return the member that has ``value``. Calling ``kind`` would pass an unknown value to its ``_missing_``."""
    if issubclass(kind, enum.Flag) and type(value) is int:
        return kind(value)
    for member in kind:
        if member.value == value:
            return member
    raise ValueError(f"{kind.__name__} has no such member")


def is_trusted(kind: type, packages: Collection[str]) -> bool:
    """Return whether instances may be rebuilt: those of the script's classes, of ``packages``, and of plain dataclasses."""
    # A copy of a module, an optimizer or a scheduler would not be the instance that the script keeps using.
    if hasattr(kind, "__del__") or issubclass(kind, nn.Module | Optimizer | LRScheduler):
        return False
    return (
        kind in (SimpleNamespace, Namespace)
        or (dataclasses.is_dataclass(kind) and not _acts(kind))
        or kind.__module__.partition(".")[0] in packages
        or _is_script(kind.__module__)
    )


@functools.cache
def _is_script(module: str) -> bool:
    """Return whether a module is the user's own code, and not installed or part of Python."""
    file = getattr(sys.modules.get(module), "__file__", None)
    if module == "__main__" or file is None:
        return module == "__main__"
    # torch may run from a checkout, and a peer must not name its classes.
    return is_in_project(module, os.fspath(file)) and module.partition(".")[0] != "torch"


def blank(kind: type) -> Any:
    """Return an instance without attributes, or None if ``kind`` has native state that attributes do not show."""
    try:
        return SimpleNamespace() if kind is SimpleNamespace else object.__new__(kind)
    except TypeError:
        return None


def _slots(kind: type) -> dict[str, MemberDescriptorType]:
    return {
        name: slot
        for base in kind.__mro__
        if "__slots__" in vars(base)
        for name, slot in vars(base).items()
        if isinstance(slot, MemberDescriptorType)
    }


def attributes_of(value: object) -> dict[str, Any]:
    """Return the attributes of an instance, slots included."""
    slots = {name: getattr(value, name) for name in _slots(type(value)) if hasattr(value, name)}
    return {**getattr(value, "__dict__", {}), **slots}


def set_attributes(value: object, attributes: dict[str, Any]) -> None:
    """Inverse of ``attributes_of``. No setter of the class runs."""
    slots = _slots(type(value))
    getattr(value, "__dict__", {}).clear()
    for name, item in attributes.items():
        if name in slots:
            slots[name].__set__(value, item)
        else:
            vars(value)[name] = item
