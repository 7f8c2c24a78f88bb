"""Decodes and parses TOML as editors save it, within limits that keep the parser fast and its stack shallow."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable
from pathlib import Path
from typing import Any, cast

from lighthouse.common.text_files import decode

MAX_FILE_BYTES = 1 << 20
MAX_NESTING = 32

# Each closing quote is optional, so that an unterminated string is scanned only once.
_STRINGS_AND_COMMENTS = re.compile(
    r'''"""(?:\\.?|[^\\])*?(?:"{3,5}|\Z)|\'\'\'.*?(?:'{3,5}|\Z)|"(?:\\.|[^"\\\n])*"?|'[^'\n]*'?|#[^\n]*''',
    re.DOTALL,
)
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
    """The text is nested beyond ``MAX_NESTING``."""

    def __init__(self) -> None:
        super().__init__(f"nests tables or lists more than {MAX_NESTING} levels deep, which is the limit")


def read_text(path: Path) -> str:
    """Return the text of a run file, without a byte order mark and with Unix line ends. Raises TomlError."""
    try:
        with path.open("rb") as file:
            data = file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        raise TomlError(f"cannot be read: {error.strerror}") from error
    if len(data) > MAX_FILE_BYTES:
        raise TomlError(f"is larger than {MAX_FILE_BYTES >> 20} MiB, which is the limit for a run file")
    try:
        return re.sub(r"\r\n?", "\n", decode(data))
    except UnicodeDecodeError as error:
        line = error.object.count(b"\n", 0, error.start) + 1
        raise TomlError(f"is not valid TOML: line {line} is not UTF-8, so save the file as UTF-8") from error


def parse(text: str, parse_float: Callable[[str], Any] = float) -> dict[str, Any]:
    """Like ``tomllib.loads``. Raises TomlError."""
    _check_syntactic_depth(text)
    try:
        document = tomllib.loads(text, parse_float=parse_float)
    except ValueError as error:  # Also raised for an integer with thousands of digits.
        raise TomlError(f"is not valid TOML: {error}{_explain(text, str(error))}") from error
    level: list[Any] = [document]
    for _ in range(MAX_NESTING + 1):
        level = [item for parent in level for item in _children(parent) if isinstance(item, dict | list)]
    if level:
        raise TooDeep
    return document


def _children(container: Any) -> Any:
    return cast(dict[str, Any], container).values() if isinstance(container, dict) else container


def _check_syntactic_depth(text: str) -> None:
    """tomllib recurses for each bracket, and its time is quadratic in the number of dots in a key."""
    depth = dots = 0
    for sign in re.findall(r"[][{}.=,\n]", _STRINGS_AND_COMMENTS.sub("", text)):
        depth += (sign in "[{") - (sign in "]}")
        dots = dots + 1 if sign == "." else 0
        if max(depth, dots) > MAX_NESTING:
            raise TooDeep


def _explain(text: str, message: str) -> str:
    """Return the line that tomllib's ``message`` points at, and the likely fix."""
    place = re.search(r"at line (\d+)", message)
    lines = text.rstrip("\n").split("\n")
    if "at end of document" not in message and not (place and int(place[1]) <= len(lines)):
        return ""
    line = lines[int(place[1]) - 1 if place else -1]
    code = _STRINGS_AND_COMMENTS.sub('""', line)[:200]
    hint = next((f": {hint}" for pattern, hint in _HINTS.items() if re.search(pattern, code)), "")
    if not hint and "\\" in line and re.search("Unescaped|hex value|Escaped", message):
        hint = ": put text with backslashes in single quotes"
    return f" in {line.strip(' ')[:60]!r}{hint}" if place or hint else ""
