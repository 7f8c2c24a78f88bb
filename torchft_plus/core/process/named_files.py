"""Reads the small files that a script's command names. Nothing here imports torch."""

from __future__ import annotations

import contextlib
import tomllib
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, cast

from torchft_plus.core.process.command import Command, digest

SETTINGS = (".toml", ".yaml", ".yml")
LAUNCHER_TABLES = ("launch", "chaos", "workers")
"""The tables of a run file that only the launcher reads."""
_MOST_BYTES = 1 << 20
_MOST_BYTES_OF_SETTINGS = 16 << 20


def named_files(command: Command) -> dict[str, bytes]:
    """Return the contents of the files among the arguments, by ``Word.path``."""
    found: dict[str, bytes] = {}
    for word in command.arguments:
        path = Path(word.path.removeprefix("@"))  # argparse reads further arguments from @FILE.
        with contextlib.suppress(OSError, ValueError):
            if path.is_file() and path.stat().st_size <= _MOST_BYTES:
                found[word.path] = path.read_bytes()
    return found


def settings_in_files(command: Command) -> Iterator[tuple[str, str]]:
    """Yield a name and a digest for each key of the command's TOML files, and for each of its YAML files."""
    for word in command.arguments:
        path = Path(word.path)
        with contextlib.suppress(OSError, ValueError):
            if path.suffix in SETTINGS and path.is_file() and path.stat().st_size <= _MOST_BYTES_OF_SETTINGS:
                yield from _settings(path)


def flat_keys(table: Mapping[Any, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield the dotted keys of nested tables, with their values. An empty table counts as a value."""
    for key, value in table.items():
        if isinstance(value, dict) and value:
            yield from flat_keys(cast("dict[Any, object]", value), f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", cast("object", value)


def _settings(path: Path) -> Iterator[tuple[str, str]]:
    data = path.read_bytes()
    if path.suffix != ".toml":
        yield path.name, digest(data)
        return
    tables = tomllib.loads(data.decode("utf-8-sig"))
    of_training = {key: value for key, value in tables.items() if key not in LAUNCHER_TABLES}
    values = {key: value for key, value in flat_keys(of_training) if value != {}}
    # Only parts that two groups both have are compared, so the list of keys is a part too.
    yield f"the keys of {path.name}", digest(repr(sorted(values)).encode())
    for key, value in values.items():
        yield f"{key} in {path.name}", digest(repr(value).encode())
