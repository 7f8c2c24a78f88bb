"""The fingerprint of the program that this process has loaded. Nothing here imports torch."""

from __future__ import annotations

import contextlib
import functools
import hashlib
import sys
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, cast

from torchft_plus.core.process.code_origin import is_in_project, is_installed
from torchft_plus.core.process.walking import instance_dict

_SETTINGS = (".toml", ".yaml", ".yml")
_NOT_TRAINING = ("launch", "chaos", "workers")
"""The tables of a run file that only the launcher reads."""
_MOST_BYTES = 16 << 20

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
                _parts.setdefault(_label(name, Path(file)), _digest(Path(file).read_bytes()))


def fingerprint() -> dict[str, str]:
    """Return a value for each imported source file, each installed package in use, and the settings files of the command.

    Files and settings are given as digests, so no secret reaches a log.
    """
    note_modules()
    for name, value in settings_in_files():
        _parts.setdefault(name, value)
    return dict(_parts)


def settings_in_files() -> Iterator[tuple[str, str]]:
    """Yield a name and a digest for each key of the command's TOML files, and for each of its YAML files."""
    for word in sys.argv[1:]:
        path = Path(word.rpartition("=")[2])
        with contextlib.suppress(OSError, ValueError):
            if path.suffix in _SETTINGS and path.is_file() and path.stat().st_size <= _MOST_BYTES:
                yield from _settings(path)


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


def _settings(path: Path) -> Iterator[tuple[str, str]]:
    data = path.read_bytes()
    if path.suffix != ".toml":
        yield path.name, _digest(data)
        return
    tables = tomllib.loads(data.decode("utf-8-sig"))
    values = dict(_flat({key: value for key, value in tables.items() if key not in _NOT_TRAINING}))
    # Only parts that two groups both have are compared, so the list of keys is a part too.
    yield f"the keys of {path.name}", _digest(repr(sorted(values)).encode())
    for key, value in values.items():
        yield f"{key} in {path.name}", _digest(repr(value).encode())


def _flat(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, object]]:
    for key, value in table.items():
        if isinstance(value, dict):
            yield from _flat(cast("dict[str, Any]", value), f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:12]
