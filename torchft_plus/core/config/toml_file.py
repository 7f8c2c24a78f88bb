"""Reads and parses a run file as editors save it, within the limits of ``documents.py``."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lighthouse.common.text_files import TooLarge, decode, read_bounded
from torchft_plus.core.process import documents, launch_file

MAX_FILE_BYTES = 1 << 20
_LIMITS = documents.Limits(values=125_000, characters=MAX_FILE_BYTES)


class TomlError(ValueError):
    """The text cannot be used. The message continues a sentence that begins with the file's or the flag's name."""


class TooDeep(TomlError):
    """The text is nested beyond ``documents.MAX_NESTING``."""


def read_text(path: Path) -> str:
    """Return the text of a run file, without a byte order mark and with Unix line ends. Raises TomlError.

    A process of a launch gets that launch's run file as it was then.
    """
    if (text := launch_file.text_of(path)) is not None:
        return text
    try:
        data = read_bounded(path, MAX_FILE_BYTES)
    except TooLarge as error:
        raise TomlError(
            f"is larger than {MAX_FILE_BYTES >> 20} MiB, which is the limit for a run file"
        ) from error
    except OSError as error:
        raise TomlError(f"cannot be read: {error.strerror}") from error
    try:
        return re.sub(r"\r\n?", "\n", decode(data))
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise TomlError(f"is not valid TOML: line {line} is not UTF-8, so save the file as UTF-8") from error


def parse(text: str, parse_float: Callable[[str], Any] = float) -> dict[str, Any]:
    """Like ``tomllib.loads``. Raises TomlError."""
    try:
        return documents.parse_toml(text, _LIMITS, parse_float)
    except documents.TooDeep as error:
        raise TooDeep(str(error)) from error
    except documents.TooManyDigits as error:
        raise TomlError(f"is not valid TOML: it {error}") from error
    except documents.OverLimit as error:
        raise TomlError(str(error)) from error
    except ValueError as error:
        raise TomlError(f"is not valid TOML: {error}") from error
