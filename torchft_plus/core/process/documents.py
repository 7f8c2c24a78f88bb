"""The limits within which a user's TOML and YAML is parsed, and the parser for TOML. ``yaml_documents.py`` has the other.

A few hundred bytes can describe gigabytes, so each parser counts before it builds a value. Nothing here imports torch.
"""

from __future__ import annotations

import re
import tomllib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple, cast

MAX_NESTING = 32
MAX_DIGITS = 3_500
"""Python prints no integer of more than 4,300 decimal digits, which a hexadecimal one of this length just avoids."""
# Each closing quote is optional, so that an unterminated string is scanned only once. The repeats are possessive, since
# the others take memory for each character.
TOML_STRINGS_AND_COMMENTS = re.compile(
    r'''"""(?:[^\\"]|\\.?|"(?!""))*+(?:"{3,5})?|\'\'\'.*?(?:'{3,5}|\Z)|"(?:\\.|[^"\\\n])*+"?|'[^'\n]*'?|#[^\n]*''',
    re.DOTALL,
)
_LONG_NUMBER = re.compile(rf"(?<!\w)\d\w{{{MAX_DIGITS}}}")


class OverLimit(Exception):
    """A document is beyond a limit. The message continues a sentence that begins with the file's name."""


class TooDeep(OverLimit):
    """A document is nested beyond ``MAX_NESTING``."""

    def __init__(self) -> None:
        super().__init__(f"nests tables or lists more than {MAX_NESTING} levels deep, which is the limit")


class TooManyDigits(OverLimit):
    """A number is longer than ``MAX_DIGITS``. A parser needs memory for each digit, or quadratic time."""

    def __init__(self) -> None:
        super().__init__(f"has a number of more than {MAX_DIGITS} digits, which is the limit")


class Limits(NamedTuple):
    """The most that a document may hold. An alias counts as a copy of what it names."""

    values: int
    """Keys, values, lists and tables."""
    characters: int


def parse_toml(text: str, limits: Limits, parse_float: Callable[[str], Any] = float) -> dict[str, Any]:
    """Like ``tomllib.loads``. Raises OverLimit, or ValueError if the text is not valid."""
    check_length(text, limits)
    code = TOML_STRINGS_AND_COMMENTS.sub("", text)
    if _LONG_NUMBER.search(code):
        raise TooManyDigits
    _check_signs(code, limits)
    document = tomllib.loads(text, parse_float=parse_float)
    level: list[Any] = [document]
    for _ in range(MAX_NESTING + 1):
        level = [item for parent in level for item in _children(parent) if isinstance(item, dict | list)]
    if level:
        raise TooDeep
    return document


def check_length(text: str, limits: Limits) -> None:
    """Raise OverLimit if ``text`` is too long to be parsed."""
    if len(text) > limits.characters:
        raise OverLimit(f"has more than {limits.characters >> 10} KiB of text, which is the limit")


def with_bounded_keys[Value](
    entries: Iterable[tuple[str, Value]], characters: int
) -> Iterator[tuple[str, Value]]:
    """Yield the ``entries`` of a flattened document, in which each key repeats the names of all tables around it.

    Raises:
        OverLimit: the keys have more than ``characters`` in all.
    """
    total = 0
    for key, value in entries:
        total += len(key)
        if total > characters:
            raise OverLimit(f"has more than {characters >> 10} KiB of dotted keys, which is the limit")
        yield key, value


def _children(container: Any) -> Any:
    return cast(dict[str, Any], container).values() if isinstance(container, dict) else container


def _check_signs(code: str, limits: Limits) -> None:
    """tomllib recurses for each bracket, needs quadratic time for the dots in a key, and a kilobyte for each table."""
    depth = 0
    dots = 0
    values = 0
    for sign in re.findall(r"[][{}.=,\n]", code):
        depth += (sign in "[{") - (sign in "]}")
        # Each dot of a key adds a name and a table.
        if sign == "=":
            values += 2 * dots + 2
        elif sign == "]":
            values += 2 * dots + 1
        elif sign == ",":
            values += 1
        dots = dots + 1 if sign == "." else 0
        if max(depth, dots) > MAX_NESTING:
            raise TooDeep
        if values > limits.values:
            raise OverLimit(f"has more than {limits.values} keys and values, which is the limit")
