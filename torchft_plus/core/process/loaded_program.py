"""The fingerprint of the program that this process has loaded. Nothing here imports torch."""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from torchft_plus.core.process.code_origin import is_in_project, is_installed
from torchft_plus.core.process.command import Command
from torchft_plus.core.process.named_files import SETTINGS, settings_in_files, text_at_launch
from torchft_plus.core.process.object_graph import instance_dict
from torchft_plus.core.process.source_digests import digests_of


class Rewrite(NamedTuple):
    """A source file of the user's that was written after the process had started, by the run or in an edit."""

    mark: str
    """Equal in two processes if the file may be one that each start generates."""
    was_imported: bool
    """Whether the file's present text is known to be the one that was imported."""


_parts: dict[str, str] = {}
"""Invariant: a part keeps the value that it had when it was first seen, because its file may be edited afterwards."""
_seen_modules: set[str] = set()
_numbers: dict[str, str] = {}
_written: set[str] = set()
_rewrites: dict[str, Rewrite] = {}
_IMPORT_S = 5.0
"""A program imports a file within this time of generating it. Another process that imports an edit takes longer."""
_START_TIME_FIELD = 19
"""In ``/proc/self/stat``, counted from the field after the program's name."""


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
                _note_source(name, Path(file))


def _note_source(module: str, file: Path) -> None:
    label = _label(module, file)
    digests = digests_of(file.read_bytes())
    # Either digest may match. Stored fingerprints have only the first.
    _parts.setdefault(label, f"{digests.text}|{digests.code}")
    _numbers.setdefault(label, digests.numbers)
    if not _is_newer_than_process(file):
        return
    if module == "__main__":  # It was read when the process started, and no run generates it.
        _rewrites.setdefault(label, Rewrite(f"written {digests.text}", was_imported=False))
    elif _may_be_edited(file):
        _rewrites.setdefault(label, Rewrite("written", _was_compiled_at_once(file)))
    else:
        _written.add(label)


def _may_be_edited(file: Path) -> bool:
    """Return whether ``file`` is where a user works, and not in a library's cache of downloaded or generated code."""
    path = Path(os.path.realpath(file))
    roots = [".", os.path.dirname(sys.argv[0]), *os.environ.get("PYTHONPATH", "").split(os.pathsep)]
    return any(
        path.is_relative_to(root) and not any(part.startswith(".") for part in path.relative_to(root).parts)
        for root in map(os.path.realpath, roots)
    )


def _was_compiled_at_once(file: Path) -> bool:
    try:
        compiled_at_s = os.stat(importlib.util.cache_from_source(file)).st_mtime
        return 0 <= compiled_at_s - file.stat().st_mtime < _IMPORT_S
    except OSError:
        return False


def fingerprint() -> dict[str, str]:
    """Return a value for each imported source file, each installed package in use, and the settings files of the command.

    Files and settings are given as digests, so no secret reaches a log.
    """
    note_modules()
    command = Command(sys.argv)
    files = [
        word for word in command.arguments if word.path.endswith(SETTINGS) and text_at_launch(word) is None
    ]
    written = [Path(word.path).name for word in files if _is_newer_than_process(Path(word.path))]
    for name, value in settings_in_files(command):
        _parts.setdefault(name, value)
        if any(f" {name}".endswith(f" {file}") for file in written):
            _written.add(name)
    return dict(_parts)


def code_of_sources() -> dict[str, str]:
    """Return a digest of each source file that has been imported. Comments and empty lines do not count."""
    note_modules()
    return {label: _parts[label].partition("|")[2] for label in _numbers}


def numbers_in_sources() -> dict[str, str]:
    """Return a digest of the numeric literals in each source file of the last ``fingerprint``."""
    return dict(_numbers)


def written_parts() -> set[str]:
    """Return the settings and cached code of the last ``fingerprint`` that were written after this process had started."""
    return set(_written)


def rewritten_sources() -> dict[str, Rewrite]:
    """Return the other parts of the last ``fingerprint`` that were written after this process had started."""
    return dict(_rewrites)


def _is_newer_than_process(file: Path) -> bool:
    try:
        ticks = Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[_START_TIME_FIELD]
        # The start is rounded up, so that a file from just before it does not count.
        age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - (int(ticks) + 1) / os.sysconf("SC_CLK_TCK")
        return 0 <= time.time() - file.stat().st_mtime < age_s
    except (OSError, ValueError):
        return False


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
