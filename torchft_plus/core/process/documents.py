"""The limits within which a user's TOML and YAML is parsed, and the parser for TOML. ``yaml_documents.py`` has the other.

A few hundred bytes of YAML can describe gigabytes, so its parser counts before it builds a value. TOML has no aliases,
so the length of its text bounds the document, which is counted after it is parsed. Nothing here imports torch.
"""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Iterable, Iterator
from typing import Any, NamedTuple

MAX_NESTING = 32
MAX_DIGITS = 3_500
"""Python prints no integer of more than 4,300 decimal digits, which a hexadecimal one of this length just avoids."""


class OverLimit(Exception):
    """A document is beyond a limit. The message continues a sentence that begins with the file's name."""


class TooDeep(OverLimit):
    """A document is nested beyond ``MAX_NESTING``."""

    def __init__(self) -> None:
        super().__init__(f"nests tables or lists more than {MAX_NESTING} levels deep, which is the limit")


class TooManyDigits(OverLimit):
    """An integer is longer than ``MAX_DIGITS``."""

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
    try:
        document = tomllib.loads(text, parse_float=parse_float)
    except RecursionError:
        raise TooDeep from None
    if _count(document, level=0) > limits.values:
        raise OverLimit(f"has more than {limits.values} keys and values, which is the limit")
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


def _count(value: object, level: int) -> int:
    """Return the number of keys and values within ``value``. Raises TooDeep or TooManyDigits."""
    if isinstance(value, int) and value.bit_length() > 4 * MAX_DIGITS:
        raise TooManyDigits
    if not isinstance(value, dict | list):
        return 0
    if level > MAX_NESTING:
        raise TooDeep
    if isinstance(value, dict):
        return sum(2 + _count(item, level + 1) for item in value.values())
    return sum(1 + _count(item, level + 1) for item in value)
