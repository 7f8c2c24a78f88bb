"""Keeps pickles readable that name a class by a module which has since moved.

A user's script opens them itself, with ``pickle`` or ``torch.load``, which import the stored path. So that path gets a
stand-in in ``sys.modules``. It has only the classes that a script could have stored, and imports each on first use.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Mapping
from importlib.machinery import ModuleSpec
from types import ModuleType

type StoredPaths = Mapping[str, Mapping[str, str]]
"""For each stored module, today's module of each class. A package that is gone too needs an entry without classes."""

STORED_PATHS: StoredPaths = {"lighthouse.messages": {"Head": "lighthouse.common.messages"}}  # 5e2441e


def add_stand_ins(paths: StoredPaths) -> None:
    """Let ``pickle`` find the classes in ``paths``."""
    for path, homes in paths.items():
        sys.modules[path] = _StandIn(path, homes)


class _StandIn(ModuleType):
    def __init__(self, path: str, homes: Mapping[str, str]) -> None:
        super().__init__(path)
        self.__spec__ = ModuleSpec(path, None)
        self._homes = homes

    def __getattr__(self, name: str) -> type:
        if name not in self._homes:
            raise AttributeError(
                f"module {self.__name__!r} has no attribute {name!r}: it only serves stored pickles"
            )
        return getattr(importlib.import_module(self._homes[name]), name)
