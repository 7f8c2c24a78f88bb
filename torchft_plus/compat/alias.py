"""The opt-in import hook that makes ``torchft`` and its submodules resolve to ``torchft_plus``."""

from __future__ import annotations

import importlib
import importlib.util
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from types import ModuleType

THEIRS = "torchft"
OURS = "torchft_plus"


class AliasError(ImportError):
    """The real torchft was imported before the alias was installed."""


class _Loader(Loader):
    """Returns one of our modules unchanged, so that both names refer to the same module object."""

    def __init__(self, target: str) -> None:
        self._target = target
        self._spec: ModuleSpec | None = None

    def create_module(self, spec: ModuleSpec) -> ModuleType:
        del spec
        module = importlib.import_module(self._target)
        self._spec = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._spec  # The import system has overwritten the module's spec with the alias's.


class _Finder(MetaPathFinder):
    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        del path, target
        package, dot, rest = fullname.partition(".")
        if package != THEIRS:
            return None
        ours = OURS + dot + ("coordination" if rest == "_torchft" else rest)
        found = importlib.util.find_spec(ours)
        if found is None:
            return None
        is_package = found.submodule_search_locations is not None
        return ModuleSpec(fullname, _Loader(ours), origin=found.origin, is_package=is_package)


def install() -> None:
    """Make ``torchft`` resolve to this package in the current process, even if torchft is installed. Idempotent.

    Raises:
        AliasError: the real torchft has already been imported.
    """
    loaded = sys.modules.get(THEIRS)
    if loaded is not None and loaded is not sys.modules.get(OURS):
        raise AliasError(
            "torchft is imported already: import torchft_plus.compat.install before anything that uses it"
        )
    if not any(isinstance(finder, _Finder) for finder in sys.meta_path):
        # This finder must come first. Python's own finder would load a second copy of each submodule.
        sys.meta_path.insert(0, _Finder())
