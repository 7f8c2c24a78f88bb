"""Decodes and parses TOML as editors save it, within limits that keep the parser fast and its stack shallow."""

from __future__ import annotations

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lighthouse.common.text_files import TooLarge, decode, read_bounded
from torchft_plus.core.process import documents

MAX_FILE_BYTES = 1 << 20
_LIMITS = documents.Limits(values=125_000, characters=MAX_FILE_BYTES)
_HINTS = {
    r"\b(True|False|TRUE|FALSE)\b": "write true and false in lower case",
    "[\u201c\u201d\u201e\u2018\u2019]": "replace the typographic quotes with straight ones",
    "[\u00a0\u2000-\u200b\u202f\u3000\ufeff]": "replace the no-break or invisible space with a plain one",
    r"^\s*```": "remove the Markdown fence",
    r"=\s*[~$/.A-Za-z](?!rue\b|alse\b)": "put text in quotes",
}
"""Common causes of a syntax error, by a pattern in the line's code."""


class TomlError(ValueError):
    """The text cannot be used. The message continues a sentence that begins with the file's or the flag's name."""


class TooDeep(TomlError):
    """The text is nested beyond ``documents.MAX_NESTING``."""


def read_text(path: Path) -> str:
    """Return the text of a run file, without a byte order mark and with Unix line ends. Raises TomlError."""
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
        raise TomlError(f"is not valid TOML: {error}{_explain(text, str(error))}") from error


def _explain(text: str, message: str) -> str:
    """Return the line that tomllib's ``message`` points at, and the likely fix."""
    place = re.search(r"at line (\d+)", message)
    lines = text.rstrip("\n").split("\n")
    if "at end of document" not in message and not (place and int(place[1]) <= len(lines)):
        return ""
    line = lines[int(place[1]) - 1 if place else -1]
    code = documents.TOML_STRINGS_AND_COMMENTS.sub('""', line)[:200]
    hint = next((f": {hint}" for pattern, hint in _HINTS.items() if re.search(pattern, code)), "")
    if not hint and "\\" in line and re.search("Unescaped|hex value|Escaped", message):
        hint = ": put text with backslashes in single quotes"
    return f" in {line.strip(' ')[:60]!r}{hint}" if place or hint else ""
