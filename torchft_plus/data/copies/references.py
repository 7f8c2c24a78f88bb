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

from torchft_plus.data.copies.loader_parts import SCALARS, contents, is_long, is_part
from torchft_plus.process.code_origin import is_library, is_library_code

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
        level = [_unbound(owner) for owner in owners]
        functions = [owner for owner in level if type(owner) is FunctionType]
        for function in itertools.islice(functions, _MAX_FUNCTIONS):
            named = self._add_function(function)
            level += named
            functions += [one for one in named if _is_helper(one) and one not in functions]
        for _ in range(_DEPTH):
            level = [item for one in level for item in self._add(one) if type(item) not in SCALARS]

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

    def _add_function(self, function: FunctionType) -> list[Any]:
        """Return the values that ``function`` names, also as attributes of a module of the script's."""
        names = function.__code__.co_names
        cells = [(cell, cell.cell_contents) for cell in function.__closure__ or () if cell != CellType()]
        self._cells += cells
        named = [value for _, value in cells]
        modules = [one for one in (*named, *map(function.__globals__.get, names)) if type(one) is ModuleType]
        for variables in (
            function.__globals__,
            *(vars(one) for one in modules if not is_library(one.__name__)),
        ):
            self._holders[id(variables)] = variables, variables.copy()
            named += map(variables.get, names)
        return named

    def _add(self, value: Any) -> Iterable[Any]:
        kind: Any = type(value)
        if len(self._holders) >= _MAX_HOLDERS or not is_part(value) or is_long(value):
            return ()
        holder = value if kind is list else contents(value)
        if id(holder) in self._holders:
            return ()
        items = contents(value).copy()
        self._holders[id(holder)] = holder, items
        return items.values()


def _is_helper(value: object) -> bool:
    return type(value) is FunctionType and not is_library_code(value)


def _unbound(owner: Any) -> Any:
    """Return the function of a ``partial``, or the object of a method."""
    name = {partial: "func", MethodType: "__self__"}.get(owner.__class__)
    return owner if name is None else _unbound(getattr(owner, name))
