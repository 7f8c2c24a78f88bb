"""The fingerprint of the program that this process has loaded. Nothing here imports torch."""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Mapping
from pathlib import Path

from torchft_plus.core.process.code_origin import is_in_project, is_installed
from torchft_plus.core.process.command import Command, digest
from torchft_plus.core.process.named_files import settings_in_files
from torchft_plus.core.process.object_graph import instance_dict

_parts: dict[str, str] = {}
"""Invariant: a part keeps the value that it had when it was first seen, because its file may be edited afterwards."""
_seen_modules: set[str] = set()


def note_modules() -> None:
    """Add the modules that were imported since the last call. Call it before a long wait, in which their files may change."""
    for name, module in sys.modules.copy().items():
        members = instance_dict(module)
        file = members.get("__file__")
        if not isinstance(file, str) or file in _seen_modules:
            continue
        _seen_modules.add(file)
        if is_installed(name, file):
            if "." not in name and name != "__main__" and (version := _version(name, file, members)):
                _parts.setdefault(f"package {name}", version)
        elif file.endswith(".py") and is_in_project(name, file):
            with contextlib.suppress(OSError):
                _parts.setdefault(_label(name, Path(file)), digest(Path(file).read_bytes()))


def fingerprint() -> dict[str, str]:
    """Return a value for each imported source file, each installed package in use, and the settings files of the command.

    Files and settings are given as digests, so no secret reaches a log.
    """
    note_modules()
    for name, value in settings_in_files(Command(sys.argv)):
        _parts.setdefault(name, value)
    return dict(_parts)


def _label(module: str, file: Path) -> str:
    """Return the file's path below its import root, which is the same on every host."""
    depth = module.count(".") + 1 + (file.name == "__init__.py")
    return "/".join(file.parts[-depth:])


def _version(name: str, file: str, members: Mapping[str, object]) -> str:
    """Return the version without its build, such as "+cu132": groups may use different kinds of GPUs."""
    version = members.get("__version__")
    if not isinstance(version, str):
        path = Path(file)
        version = _distributions(path.parents[path.name == "__init__.py"]).get(name.lower(), "")
    return str(version).partition("+")[0]


@functools.cache
def _distributions(folder: Path) -> dict[str, str]:
    names = (path.stem.partition("-") for path in folder.glob("*.dist-info"))
    return {name.lower(): version for name, _, version in names}
