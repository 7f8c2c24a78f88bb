"""Reads the small files that a script's command names. Nothing here imports torch."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Collection, Iterator, Mapping
from pathlib import Path
from typing import Any, cast

from lighthouse.common import strict_paths
from lighthouse.common.text_files import read_bounded
from torchft_plus.core.process import launch_file
from torchft_plus.core.process.command import Command, Word, digest
from torchft_plus.core.process.documents import Limits, OverLimit, parse_toml, with_bounded_keys

SETTINGS = (".toml", ".yaml", ".yml")
LAUNCHER_TABLES = ("launch", "chaos", "workers")
"""The tables of a run file that only the launcher reads."""
BY_TEXT = "text "
"""In a fingerprint, this precedes the digest of a TOML file that is over the limits, in place of that of its keys."""
_OF_RUN_FILE = ("--job.config_file", "--job.config-file")
_LIMITS = Limits(values=25_000, characters=512 << 10)
_MOST_KEY_CHARACTERS = 1 << 20
_MOST_BYTES = 1 << 20
_MOST_BYTES_OF_SETTINGS = 16 << 20


def named_files(command: Command) -> dict[str, bytes]:
    """Return the contents of the files among the arguments, by ``Word.path``."""
    found: dict[str, bytes] = {}
    for word in command.arguments:
        path = Path(word.path.removeprefix("@"))  # argparse reads further arguments from @FILE.
        with contextlib.suppress(OSError, ValueError):
            if strict_paths.is_file(path) and path.stat().st_size <= _MOST_BYTES:
                found[word.path] = read_bounded(path, _MOST_BYTES)
    return found


def settings_in_files(command: Command) -> Iterator[tuple[str, str]]:
    """Yield a name and a digest for each key of the command's TOML files, and for each of its YAML files."""
    for word in command.arguments:
        path = Path(word.path)
        with contextlib.suppress(OSError, ValueError):
            if (text := text_at_launch(word)) is not None:
                yield from _settings(path, text.encode()) if path.suffix in SETTINGS else ()
            elif (
                path.suffix in SETTINGS
                and strict_paths.is_file(path)
                and path.stat().st_size <= _MOST_BYTES_OF_SETTINGS
            ):
                yield from _settings(path, read_bounded(path, _MOST_BYTES_OF_SETTINGS))


def text_at_launch(word: Word) -> str | None:
    """Return the launch's text of the run file, if ``word`` names it for our own reader. A script reads the file itself."""
    return launch_file.text_of(Path(word.path)) if word.option in _OF_RUN_FILE else None


def training_keys(
    data: bytes, parse: Callable[[str, Limits], Any], left_out: Collection[str]
) -> list[tuple[str, object]]:
    """Return the dotted keys of a settings file with their values, except those in the tables ``left_out``.

    Raises:
        OverLimit: the file is too large to be compared by its keys.
        ValueError: it is not valid, or is no table.
    """
    if len(data) > _MOST_BYTES:  # Decoded, it could take four times as much.
        raise OverLimit(f"is larger than {_MOST_BYTES >> 20} MiB, which is the limit")
    document = parse(data.decode("utf-8-sig"), _LIMITS)
    if not isinstance(document, dict):
        raise ValueError("the settings are no table")
    tables = cast("dict[Any, object]", document)
    for name in left_out:
        tables.pop(name, None)
    return list(with_bounded_keys(_flat_keys(tables), _MOST_KEY_CHARACTERS))


def _flat_keys(table: Mapping[Any, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    """Yield the dotted keys of nested tables, with their values. An empty table counts as a value."""
    for key, value in table.items():
        if isinstance(value, dict) and value:
            yield from _flat_keys(cast("dict[Any, object]", value), f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", cast("object", value)


def _settings(path: Path, data: bytes) -> Iterator[tuple[str, str]]:
    if path.suffix != ".toml":
        yield path.name, digest(data)
        return
    # Only parts that two groups both have are compared, so the list of keys is a part too.
    list_of_keys = f"the keys of {path.name}"
    try:
        keys = training_keys(data, parse_toml, LAUNCHER_TABLES)
    except OverLimit:
        yield list_of_keys, BY_TEXT + digest(data)
        return
    values = {key: value for key, value in keys if value != {}}
    yield list_of_keys, digest(repr(sorted(values)).encode())
    for key, value in values.items():
        yield f"{key} in {path.name}", digest(repr(value).encode())
