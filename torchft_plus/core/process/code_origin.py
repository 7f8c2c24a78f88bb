"""Tells a library's code from the script's. Nothing here imports torch.

A library is a package whose behaviour we know, wherever its files are. Being installed does not make a package one: a
fine-tuning tool in site-packages counts as part of the script.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import os
import sys
import sysconfig
import types
from collections.abc import Callable, Iterable
from pathlib import Path
from types import FunctionType, MethodType
from typing import Any

FRAMEWORKS = frozenset(
    {"accelerate", "lightning", "lightning_fabric", "pytorch_lightning", "torchft_plus", "transformers"}
)
"""The libraries that call the script's training step."""
_HELPERS = frozenset(
    {"bitsandbytes", "deepspeed", "kernels", "peft", "torchmetrics", "torchtitan", "typing_extensions"}
)
"""The libraries that such a step may call, and that then act on its behalf."""
INSTALL_FOLDERS = frozenset({"site-packages", "dist-packages"})
_OURS = ("torchft_plus", "lighthouse")


@functools.cache
def is_library(module: str) -> bool:
    """Return whether the module of this name belongs to Python or to a library whose behaviour we know."""
    package = module.partition(".")[0]
    return runs_the_loop(package) or package in _HELPERS or package in sys.stdlib_module_names


def runs_the_loop(module: str) -> bool:
    """Return whether a module belongs to torch or a framework, which use gradients and world sizes for their own ends."""
    package = module.partition(".")[0]
    return package == "torch" or package in FRAMEWORKS


def origins(code: Any) -> set[str]:
    """Return the names of the modules that define a callable and whatever it wraps."""
    code = _unbound(code)
    kind: Any = code.__class__
    if kind is FunctionType:  # functools.wraps overwrites __module__, but not the globals.
        own = code.__globals__.get("__name__") or ""
    elif isinstance(code, type):
        own = code.__module__
    else:
        own = kind.__module__
    wrapped = getattr(code, "__dict__", {}).get("__wrapped__")
    return {own} | origins(wrapped) if callable(wrapped) else {own}


def _unbound(code: Any) -> Any:
    """Return the callable within a method, property or partial."""
    while True:
        kind: Any = code.__class__
        if kind is MethodType or kind is staticmethod or kind is classmethod:
            code = code.__func__
        elif kind is property:
            code = code.fget
        elif kind is functools.partial:
            code = code.func
        else:
            return code


def are_library_code(codes: Iterable[object]) -> list[bool]:
    """Return ``is_library_code`` of each. The hooks of a model share a few functions, which are examined once."""
    functions = list(map(_unbound, codes))
    ids = list(map(id, functions))
    distinct = dict(zip(ids, functions, strict=True))
    answers = {key: is_library_code(function) for key, function in distinct.items()}
    return [answers[key] for key in ids]


def is_library_code(code: object) -> bool:
    """Return whether a function, class or callable object comes from libraries alone."""
    return all(map(is_library, origins(code)))


def script_functions(value: Any, is_excluded: Callable[[str], bool] = is_library) -> list[FunctionType]:
    """Return ``value`` without its decorators if it is a function outside the excluded modules, and otherwise nothing.

    If ``value`` stands for a lazy import, this runs that import.
    """
    if sys.version_info >= (3, 15) and type(value) is types.LazyImportType:
        with contextlib.suppress(Exception):  # The script may never use this name.
            value = value.resolve()
    if type(value) not in (FunctionType, staticmethod, classmethod):
        return []
    function = inspect.unwrap(value)
    return (
        [function] if type(function) is FunctionType and not all(map(is_excluded, origins(function))) else []
    )


def is_installed(module: str, file: str) -> bool:
    """Return whether ``module``, which is in ``file``, is ours or belongs to an installed package."""
    return module.partition(".")[0] in _OURS or not INSTALL_FOLDERS.isdisjoint(file.split(os.sep))


def is_in_project(module: str, file: str) -> bool:
    """Return whether ``module``, which is in ``file``, is neither installed nor part of Python."""
    return not (is_installed(module, file) or file.startswith(_other_folders()))


@functools.cache
def _other_folders() -> tuple[str, str]:
    """Return the folders of Python and of this package, whose modules may also run as ``__main__``."""
    return sysconfig.get_path("stdlib") + os.sep, f"{Path(__file__).parents[2]}{os.sep}"
