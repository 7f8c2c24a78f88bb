"""Keeps pickles readable that name a class by a module which has since moved.

A user's script opens them itself, with ``pickle`` or ``torch.load``, which import the stored path. So that path gets a
stand-in in ``sys.modules``. It has only the classes that a script could have stored, and imports each on first use.
"""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Mapping
from functools import partial
from importlib.machinery import ModuleSpec

type StoredPaths = Mapping[str, Mapping[str, str]]
"""For each stored module, today's module of each class. A package that is gone too needs an entry without classes."""

STORED_PATHS: StoredPaths = {"lighthouse.messages": {"Head": "lighthouse.common.messages"}}  # 5e2441e


def add_stand_ins(paths: StoredPaths) -> None:
    """Let ``pickle`` find the classes in ``paths``."""
    for path, homes in paths.items():
        stand_in = importlib.util.module_from_spec(ModuleSpec(path, None))
        vars(stand_in)["__getattr__"] = partial(_find_class, path, homes)
        sys.modules[path] = stand_in


def _find_class(path: str, homes: Mapping[str, str], name: str) -> type:
    if name not in homes:
        raise AttributeError(f"module {path!r} has no attribute {name!r}: it only serves stored pickles")
    return getattr(importlib.import_module(homes[name]), name)
