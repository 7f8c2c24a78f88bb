"""Tells a library's code from the script's by the module in which it was defined."""

from __future__ import annotations

import functools
import sys
from types import FunctionType, MethodType
from typing import Any

_LIBRARIES = frozenset(
    {
        "accelerate",
        "bitsandbytes",
        "deepspeed",
        "kernels",
        "lightning",
        "lightning_fabric",
        "peft",
        "pytorch_lightning",
        "torch",
        "torchft_plus",
        "torchmetrics",
        "torchtitan",
        "transformers",
        "typing_extensions",
    }
)


@functools.cache
def is_library(module: str) -> bool:
    """Return whether the module of this name belongs to Python or to a library whose behaviour we know."""
    package = module.partition(".")[0]
    return package in _LIBRARIES or package in sys.stdlib_module_names


def origins(code: Any) -> set[str]:
    """Return the names of the modules that define a callable and whatever it wraps."""
    kind: Any = code.__class__
    if kind in (MethodType, staticmethod, classmethod):
        return origins(code.__func__)
    if kind is property:
        return origins(code.fget)
    if kind is functools.partial:
        return origins(code.func)
    if kind is FunctionType:  # functools.wraps overwrites __module__, but not the globals.
        own = code.__globals__.get("__name__") or ""
    elif isinstance(code, type):
        own = code.__module__
    else:
        own = kind.__module__
    wrapped = getattr(code, "__dict__", {}).get("__wrapped__")
    return {own} | origins(wrapped) if callable(wrapped) else {own}


def is_library_code(code: object) -> bool:
    """Return whether a function, class or callable object comes from libraries alone."""
    return all(map(is_library, origins(code)))
