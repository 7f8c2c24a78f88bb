"""Notices the script's changes to the variables that a loader's functions read, such as that of a stream's ``map``.

They are never repeated on a copy of the loader. It runs the same functions, and such a variable may be anything of the script's.
"""

from __future__ import annotations

import dis
from types import CellType, CodeType, FunctionType
from typing import Any

from torchft_plus.core.data.copies.changes import ScriptChanges
from torchft_plus.core.data.copies.loader_parts import contents, is_long, name_of, parts_near
from torchft_plus.core.data.copies.shallow_snapshot import ShallowSnapshot
from torchft_plus.core.process.code_origin import is_library_code


def watch_variables(changes: ScriptChanges) -> None:
    """Let ``changes.assign_positions`` also name these changes."""
    watch = _Variables(changes)
    if watch.values:
        changes.variables = watch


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
    own = [one.argval for one in dis.get_instructions(code) if one.opname == "LOAD_GLOBAL"]
    nested = [constant for constant in code.co_consts if isinstance(constant, CodeType)]
    return own + [name for inner in nested for name in _globals_read(inner)]
