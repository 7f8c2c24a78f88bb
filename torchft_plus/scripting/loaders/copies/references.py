"""The script's variables that refer to parts of its loader. Building a loader for another rank must not rebind them.

The search can miss a variable. ``RankLoaders`` notices that by the parts' reference counts.
"""

from __future__ import annotations

import itertools
from collections.abc import Generator, Iterable
from contextlib import contextmanager
from functools import partial
from types import CellType, FunctionType, MethodType, ModuleType
from typing import Any

from torchft_plus.core.data.copies.loader_parts import SCALARS, contents, is_long, is_part
from torchft_plus.core.process.code_origin import is_library, is_library_code
from torchft_plus.core.process.object_graph import walk

_DEPTH = 3
_MAX_FUNCTIONS = 32
_MAX_HOLDERS = 512


class References:
    """The variables near ``owners`` as they are now.

    Args:
        owners: objects whose attributes count, and functions whose global and enclosing variables do.
    """

    def __init__(self, owners: Iterable[Any]) -> None:
        self._cells: list[tuple[CellType, object]] = []
        self._holders: dict[int, tuple[Any, dict[Any, Any]]] = {}
        """Dictionaries and lists, each with a copy of its items."""
        roots = [_unbound(owner) for owner in owners]
        functions = [owner for owner in roots if type(owner) is FunctionType]
        with_helpers = walk(functions, lambda function: filter(_is_helper, _named_by(function)))
        for function in itertools.islice(with_helpers, _MAX_FUNCTIONS):
            self._cells += _cells_of(function)
            self._holders |= {id(scope): (scope, scope.copy()) for scope in _scopes_of(function)}
            roots += _named_by(function)
        for value in walk(filter(_is_holder, roots), _holders_in, levels=_DEPTH):
            if len(self._holders) >= _MAX_HOLDERS:
                break
            holder = value if type(value) is list else contents(value)
            self._holders[id(holder)] = holder, contents(value).copy()

    def __contains__(self, part: object) -> bool:
        values = (value for _, items in self._holders.values() for value in items.values())
        return id(part) in map(id, values) or any(value is part for _, value in self._cells)

    @contextmanager
    def kept(self, parts: Iterable[object]) -> Generator[None]:
        """Let those variables that refer to ``parts`` do so after the block too."""
        wanted = {id(part) for part in parts if type(part) not in (tuple, *SCALARS)}
        try:
            yield
        finally:
            for holder, items in self._holders.values():
                if not wanted.isdisjoint(map(id, items.values())):
                    for key in items.keys() & contents(holder).keys():
                        if id(items[key]) in wanted:
                            holder[key] = items[key]
            for cell, value in self._cells:
                if id(value) in wanted:
                    cell.cell_contents = value


def _cells_of(function: FunctionType) -> list[tuple[CellType, object]]:
    return [(cell, cell.cell_contents) for cell in function.__closure__ or () if cell != CellType()]


def _scopes_of(function: FunctionType) -> list[dict[str, Any]]:
    """Return the global variables of ``function``, and those of the script's modules that it names."""
    named = [value for _, value in _cells_of(function)]
    named += map(function.__globals__.get, function.__code__.co_names)
    modules = [one for one in named if type(one) is ModuleType and not is_library(one.__name__)]
    return [function.__globals__, *map(vars, modules)]


def _named_by(function: FunctionType) -> list[Any]:
    """Return the values that ``function`` names, also as attributes of a module of the script's."""
    named = [value for _, value in _cells_of(function)]
    return named + [scope.get(name) for scope in _scopes_of(function) for name in function.__code__.co_names]


def _is_holder(value: object) -> bool:
    return type(value) not in SCALARS and is_part(value) and not is_long(value)


def _holders_in(value: object) -> Iterable[Any]:
    return filter(_is_holder, list(contents(value).values()))


def _is_helper(value: object) -> bool:
    return type(value) is FunctionType and not is_library_code(value)


def _unbound(owner: Any) -> Any:
    """Return the function of a ``partial``, or the object of a method."""
    name = {partial: "func", MethodType: "__self__"}.get(owner.__class__)
    return owner if name is None else _unbound(getattr(owner, name))
