"""Notices the script's changes to the variables that a loader's functions read, such as that of a stream's ``map``.

They are never repeated on a copy of the loader. It runs the same functions, and such a variable may be anything of the script's.
"""

from __future__ import annotations

import dis
from collections.abc import Iterator
from types import CellType, CodeType, FunctionType
from typing import Any

from torch.utils.data import DataLoader

from torchft_plus.core.data.copies.changes import ScriptChanges
from torchft_plus.core.data.copies.loader_parts import contents, is_long, name_of, parts_near
from torchft_plus.core.data.copies.shallow_snapshot import ShallowSnapshot
from torchft_plus.core.process.code_origin import is_library_code

_NOT_READING = ("__init__", "__repr__", "set_", "state_dict", "load_state_dict")
"""How the names of methods begin that do not run when a batch is read."""


def watch_variables(changes: ScriptChanges) -> None:
    """Let ``changes.assign_positions`` also name these changes."""
    watch = _Variables(changes)
    if watch.values:
        changes.variables = watch


def is_input(changes: ScriptChanges, changed: str) -> bool:
    """Return whether the loader's code reads the value whose path is named ``changed``, and does not write it itself.

    A value that it writes, such as a counter that the script resets, need not affect the batches.
    """
    *holders, name = (key for key in changed.split(".") if not key.isdecimal())
    roots = [changes.loader]
    if isinstance(changes.variables, _Variables):
        roots.append(changes.variables.values)
        if not holders and name in changes.variables.values:
            return True
    parts = parts_near(roots, changes.shared).values()
    scopes = [contents(part) for part in parts if not is_long(part)]
    scopes += [vars(kind) for part in parts for kind in type(part).__mro__ if kind is not DataLoader]
    functions = {
        value
        for scope in scopes
        for key, value in scope.items()
        if type(value) is FunctionType and not str(key).startswith(_NOT_READING)
    }
    uses = {
        one.opname for function in functions for one in _instructions(function.__code__) if one.argval == name
    }
    return bool(uses & {"LOAD_ATTR", "LOAD_CONST"}) and "STORE_ATTR" not in uses


class _Variables:
    """A ``VariableWatch`` of the functions' global and enclosing variables, and of the objects near them."""

    def __init__(self, changes: ScriptChanges) -> None:
        parts = parts_near(changes.loader, changes.shared).values()
        held = (value for part in parts if not is_long(part) for value in contents(part).values())
        functions = [value for value in held if type(value) is FunctionType and not is_library_code(value)]
        self._globals = {name: one.__globals__ for one in functions for name in _globals_read(one.__code__)}
        self._cells = {
            name: cell
            for one in functions
            for name, cell in zip(one.__code__.co_freevars, one.__closure__ or (), strict=True)
        }
        self.values = self._read()
        self._snapshot = ShallowSnapshot(parts_near(self.values, changes.known_parts()))
        self._changed: set[str] = set()

    def remember(self) -> None:
        self.values.update(self._read())
        self._snapshot.remember()

    def collect(self) -> None:
        self.values.update(self._read())
        self._changed.update(name_of(path) for _, path, _ in self._snapshot.differences())

    def take_changed(self) -> list[str]:
        changed = self._changed
        self._changed = set()
        return sorted(changed)

    def _read(self) -> dict[str, Any]:
        """Return their present values, by name."""
        enclosing = {name: cell.cell_contents for name, cell in self._cells.items() if cell != CellType()}
        return {name: scope.get(name) for name, scope in self._globals.items()} | enclosing


def _globals_read(code: CodeType) -> list[str]:
    return [one.argval for one in _instructions(code) if one.opname == "LOAD_GLOBAL"]


def _instructions(code: CodeType) -> Iterator[dis.Instruction]:
    yield from dis.get_instructions(code)
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _instructions(constant)
