"""Looks for names in an installed package, without importing anything and without creating an instance.

An attribute of instances is looked for in the code of the class. A module that is not imported yet is searched as text.
"""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Iterable, Iterator
from importlib.machinery import ModuleSpec, PathFinder
from types import CodeType, FunctionType, ModuleType
from typing import Any

from torchft_plus.core.internals.entry import Names

_MISSING: Any = object()


def mismatches(names: Names) -> Iterator[str]:
    """Describe each way in which the package differs from ``names``. A package that is not imported is not in use."""
    module, _, path = names.owner.partition(":")
    shown = names.owner.replace(":", ".")
    if sys.modules.get(module.partition(".")[0]) is None:
        return
    owner: Any = sys.modules.get(module)
    if owner is None:
        yield from _in_text(names, module)
        return
    for part in filter(None, path.split(".")):
        owner = _attribute(owner, part)
        if owner is _MISSING:
            yield f"{shown} is missing"
            return
    if not isinstance(owner, type | ModuleType):  # A tool has put a factory in the place of the class.
        yield from _in_text(names, module)
        return
    absent: set[str] = set()
    for item in f"{names.has} {names.calls}".split():
        name, *parameters = re.findall(r"\w+", item)
        if (value := _attribute(owner, name)) is _MISSING:
            if path or _find_module(f"{module}.{name}") is None:
                absent.add(name)
                yield f"{shown}.{name} is missing"
        elif parameters and (lacking := _lacking_parameters(value, parameters)):
            yield f"{shown}.{name} has no parameter {', '.join(lacking)}"
    for name in sorted(_unused(owner, {*names.uses.split(), *names.calls.split()} - absent)):
        if name in names.calls.split():
            yield f"{shown}.{name} is never called"
        elif _attribute(owner, name) is _MISSING and name not in _fields(owner):
            yield f"{shown}.{name} is missing"
    if names.only_fields:
        for name in sorted(_fields(owner) - set(names.only_fields.split())):
            if not name.startswith("_"):
                yield f"{shown} has the new field {name}, whose state might not reach a restarted group"


def _attribute(owner: Any, name: str) -> Any:
    """A descriptor may raise when it is read from the class, so the dictionaries come first."""
    found = inspect.getattr_static(owner, name, _MISSING)
    return getattr(owner, name, _MISSING) if found is _MISSING else found


def _fields(owner: Any) -> set[str]:
    return {name for base in getattr(owner, "__mro__", ()) for name in _annotations(base)}


def _annotations(kind: type) -> dict[str, Any]:
    if sys.version_info < (3, 14):
        return inspect.get_annotations(kind)
    import annotationlib

    # An annotation is evaluated when it is read, and may name a type that was imported only for type checkers.
    return annotationlib.get_annotations(kind, format=annotationlib.Format.FORWARDREF)


def _lacking_parameters(function: Any, wanted: list[str]) -> list[str]:
    try:
        parameters = inspect.signature(function).parameters
    except (TypeError, ValueError):
        return []
    kinds = {parameter.kind for parameter in parameters.values()}
    if {inspect.Parameter.VAR_POSITIONAL, inspect.Parameter.VAR_KEYWORD} <= kinds:
        return []  # A wrapper passes everything on.
    return sorted(wanted - parameters.keys())


def _unused(owner: Any, wanted: set[str]) -> set[str]:
    """Return the names that the code of a class does not use. This stops reading as soon as it has found all."""
    codes = _code_of(owner)
    while wanted and (code := next(codes, None)):
        wanted = wanted.difference(code.co_names)
    return wanted


def _code_of(kind: type) -> Iterator[CodeType]:
    """Yield the code that the class was defined with. That of a method which has been replaced comes from its file."""
    loaded: set[tuple[str, int]] = set()
    for base in kind.__mro__:
        for code in _nested(function.__code__ for function in _methods(base)):
            if code.co_qualname.startswith(f"{base.__qualname__}."):
                loaded.add((code.co_qualname, code.co_firstlineno))
                yield code
    for base in kind.__mro__:
        for code in _nested(_compiled(base.__module__)):
            is_method = code.co_qualname.startswith(f"{base.__qualname__}.")
            if is_method and (code.co_qualname, code.co_firstlineno) not in loaded:
                yield code


def _methods(kind: type) -> Iterator[FunctionType]:
    for member in list(vars(kind).values()):
        for part in (member.fget, member.fset) if isinstance(member, property) else (member,):
            if type(part) in (FunctionType, staticmethod, classmethod):
                function: Any = part
                if isinstance(function := inspect.unwrap(function), FunctionType):
                    yield function


def _nested(constants: Iterable[object]) -> Iterator[CodeType]:
    for code in constants:
        if isinstance(code, CodeType):
            yield code
            yield from _nested(code.co_consts)


def _compiled(module: str) -> list[object]:
    loader: Any = getattr(_find_module(module), "loader", None)
    try:
        return [loader.get_code(module)]
    except (AttributeError, ImportError, OSError):
        return []


def _find_module(name: str) -> ModuleSpec | None:
    """``importlib.util.find_spec`` would import the parents."""
    parent, _, last = name.rpartition(".")
    if not parent:
        return getattr(sys.modules.get(name), "__spec__", None)
    folders = getattr(sys.modules.get(parent), "__path__", None)
    folders = folders or getattr(_find_module(parent), "submodule_search_locations", None)
    if not folders:
        return None
    try:
        return PathFinder.find_spec(name, list(folders))
    except KeyError:  # A folder without __init__.py looks for its parent among the imported modules.
        return PathFinder.find_spec(last, list(folders))


def _in_text(names: Names, module: str) -> Iterator[str]:
    shown = names.owner.replace(":", ".")
    if (spec := _find_module(module)) is None:
        yield f"{shown} is missing"
        return
    loader: Any = spec.loader
    text = loader.get_source(module) if hasattr(loader, "get_source") else None
    if not text or "import *" in text:
        return
    kind = names.owner.partition(":")[2].partition(".")[0]
    if kind and not _has_word(text, kind):
        yield f"{shown} is missing"
    elif not kind or _has_word(text, f"class {kind}"):
        for name in re.findall(r"(\w+)\S*", f"{names.has} {names.uses} {names.calls}"):
            # Python puts the name of the class before one such as __count.
            spelling = name.removeprefix(f"_{kind}") if name.startswith(f"_{kind}__") else name
            if not _has_word(text, spelling) and _find_module(f"{module}.{name}") is None:
                yield f"{shown}.{name} is missing"


def _has_word(text: str, word: str) -> bool:
    """A pattern that begins with the word is searched much faster than one that begins with its boundary."""
    return re.search(rf"{word}\b(?<!\w{word})", text) is not None
