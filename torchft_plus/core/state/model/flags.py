"""Keeps a flag from reaching another process without its effect. Pure.

Code such as ``if not self.has_hook: register_hook(...); self.has_hook = True`` runs once in each process. A process that
received the flag would skip it. So an attribute that changes together with something which cannot travel is *tied* to
its process. The receiver is expected to set it itself, and what it still lacks after its first step is reported.

Keys and values are the texts of ``WatchedModules``.
"""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Collection, Mapping

BOOLEANS = ("true", "false")


class Flags:
    """The tied attributes of one rank's modules."""

    def __init__(self) -> None:
        self.tied: dict[str, str] = {}
        """The value with which each is tied. It travels again once it has another, as a counter soon does."""
        self.guarded: set[str] = set()
        """The paths of the modules and parameters that got a hook while an attribute changed."""
        self.hooks: Counter[str] = Counter()
        """How many of the script's hooks each path had at the last search."""
        self.seen: dict[str, str | None] = {}
        """The changed attributes at the last search, or as they were received since."""
        # The sender's tied attributes and guarded paths, from ``receive`` until ``take_lacking``.
        self._awaited: set[str] = set()
        self._awaited_hooks: set[str] = set()

    def observe(
        self,
        values: Mapping[str, str | None],
        initial: Mapping[str, str],
        hooks: Counter[str],
        has_other_objects: Callable[[str], bool],
    ) -> None:
        """Take the result of a search of the modules.

        Args:
            values, initial: The current and the initial values of the attributes that have ever changed.
            hooks: See the attribute.
            has_other_objects: Returns whether an object has changed in or below the module of an attribute.
        """
        before = {key: self.seen.get(key, initial[key]) for key in values}
        changed = {key: value for key, value in values.items() if value and value != before[key]}
        added = set(hooks - self.hooks)
        self.guarded -= set(self.hooks - hooks)
        self.seen = dict(values)
        self.hooks = hooks
        self.tied = {key: value for key, value in self.tied.items() if changed.get(key, value) == value}
        if changed:
            self.guarded |= added
        # A number that has changed before follows a schedule. The others may belong to the code that the flag guards.
        new = {
            key: value for key, value in changed.items() if before[key] == initial[key] or value in BOOLEANS
        }
        flags = [key for key, value in new.items() if value != initial[key] and not _is_float(value)]
        if any(added or (new[key] in BOOLEANS and has_other_objects(key)) for key in flags):
            self.tied |= new

    def receive(self, tied: Mapping[str, str], guarded: Collection[str], sent: Collection[str]) -> None:
        """Take over another process's findings. ``sent`` are the attributes that it lets travel."""
        self.tied = {key: value for key, value in self.tied.items() if key not in sent} | dict(tied)
        self.guarded.update(guarded)
        self._awaited = set(tied)
        self._awaited_hooks = set(guarded)

    @property
    def awaits(self) -> bool:
        """Whether something was received that ``take_lacking`` has not checked."""
        return bool(self._awaited or self._awaited_hooks)

    def take_lacking(self) -> tuple[list[str], list[str]]:
        """Return the sender's tied attributes, and the paths of its hooks, that this process lacked at the last search."""
        keys = [key for key in self._awaited if key not in self.tied or self.seen.get(key) != self.tied[key]]
        paths = sorted(self._awaited_hooks - self.hooks.keys())
        self._awaited = set()
        self._awaited_hooks = set()
        return keys, paths


def _is_float(text: str) -> bool:
    return isinstance(json.loads(text), float)
