"""The main module of processes that an aliased script spawns. It installs the alias, and then imports the script.

Python imports a spawned process's main module again (``multiprocessing``, "spawn" and "forkserver"; torch's data loader and
``torch.multiprocessing``), and without this it would find no ``torchft``, or the real one.
"""

from __future__ import annotations

import importlib.util
import multiprocessing.spawn
import os
import runpy
import sys
from pathlib import Path
from typing import Any

from torchft_plus.compat.alias import install

_MODULE = "TORCHFT_PLUS_COMPAT_MODULE"
_PATH = "TORCHFT_PLUS_COMPAT_PATH"
_spawn: Any = multiprocessing.spawn
_CHILD = "__mp_main__"


def follow(*, module: str = "", path: str = "") -> None:
    """Make spawned processes install the alias before they import their main module.

    Args:
        module, path: the main program of this process. Pass one of the two.
    """
    os.environ[_MODULE] = module
    os.environ[_PATH] = path
    plain = _spawn.get_preparation_data

    def prepared(name: str) -> dict[str, Any]:
        # Objects that the child pickles name their classes by its main module.
        sys.modules[_CHILD] = sys.modules["__main__"]
        data: dict[str, Any] = plain(name)
        data.pop("init_main_from_name", None)
        # A fork server imports the main module once for all its children, but only if that is given as a path.
        return {**data, "init_main_from_path": __file__}

    _spawn.get_preparation_data = prepared


def _main() -> dict[str, Any]:
    """Return the main program's globals. Like Python, skip the ``__main__`` of a package or folder."""
    module = os.environ[_MODULE]
    path = os.environ[_PATH]
    if module:
        spec = importlib.util.find_spec(module)
        is_package = spec is not None and spec.submodule_search_locations is not None
        return {} if is_package else runpy.run_module(module, run_name=_CHILD)
    return runpy.run_path(path, run_name=_CHILD) if Path(path).is_file() else {}


if __name__ == _CHILD:
    install()
    follow(module=os.environ[_MODULE], path=os.environ[_PATH])
    # By __file__, a child of a fork server sees that it has its main module already.
    globals().update(_main(), __file__=__file__)
