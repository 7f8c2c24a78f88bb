"""The overrides that hold values of environment variables. Any of them may be a secret. Pure.

Every user can read a command line, so these overrides travel like the token, in a variable (docs/security.md).
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, cast

from lighthouse.common.formats import FormatError, check_format
from torchft_plus.core.config.errors import ConfigError

VARIABLE = "TORCHFT_PLUS_SECRET_ARGUMENTS"
"""Overrides that precede those of the command line, as ``encoded`` writes them, or as a user's plain JSON list."""
FORMAT = 1
_OF_ONE = "--launch.env."


def is_secret(flag: str, value: str | None) -> bool:
    """Return whether the override ``flag`` sets ``launch.env``, or the ``env`` of workers."""
    if flag == "--launch.workers":
        return mentions_env(value or "")
    return flag == "--launch.env" or flag.startswith(_OF_ONE)


def mentions_env(text: str) -> bool:
    """Return whether TOML may have an ``env`` table. The Helm chart, which cannot always parse it, decides the same way."""
    return re.search(r"\benv\b", text, re.ASCII) is not None


def encoded(arguments: Sequence[str]) -> str:
    """Return the value of ``VARIABLE``. Batch scripts and Secrets store it, and the Helm chart writes the same."""
    return json.dumps({"arguments": list(arguments), "format": FORMAT}, separators=(",", ":"))


def decoded(text: str) -> list[str]:
    """Return the overrides in a value of ``VARIABLE``, which may be empty. Raises ConfigError."""
    try:
        words: Any = json.loads(text or "[]")
    except ValueError:
        words = None
    if isinstance(words, dict):
        stored = cast(dict[str, Any], words)
        try:
            check_format(VARIABLE, stored.get("format"), FORMAT)
        except FormatError as error:
            raise ConfigError(f"{error}.") from error
        words = stored.get("arguments")
    if isinstance(words, list) and all(map(_is_whole_override, cast(list[Any], words))):
        return cast(list[str], words)
    raise ConfigError(
        f'{VARIABLE} is not a JSON list such as ["--launch.env.NAME=value"]: correct or unset it.'
    )


def with_values(words: Sequence[str], environment: Mapping[str, str]) -> list[str]:
    """Give each ``--launch.env.NAME`` without a value that of ``environment``. Raises ConfigError if it has none."""
    result = list(words)
    for place, flag, value in _overrides(words):
        if value is None and flag.startswith(_OF_ONE):
            name = flag.removeprefix(_OF_ONE)
            if name not in environment:
                raise ConfigError(f"{flag} has no value, and the variable {name} is not set: export it.")
            result[place] = f"{flag}={environment[name]}"
    return result


def masked(words: Sequence[str]) -> list[str]:
    """Return a command line with ``*`` for each secret value. No word gets longer."""
    result = list(words)
    for place, flag, value in _overrides(words):
        if value and is_secret(flag, value):
            result[place] = f"{flag}=*" if words[place].startswith(f"{flag}=") else "*"
    return result


def _overrides(words: Sequence[str]) -> Iterator[tuple[int, str, str | None]]:
    """Yield the flag and value of each override of ``[launch]``, after the place of its last word."""
    for place, word in enumerate(words):
        flag, equals, value = word.partition("=")
        if not flag.startswith("--launch."):
            continue
        if equals:
            yield place, flag, value
        elif place + 1 < len(words) and not words[place + 1].startswith("--"):
            yield place + 1, flag, words[place + 1]
        else:
            yield place, flag, None


def _is_whole_override(word: object) -> bool:
    if not isinstance(word, str):
        return False
    flag, equals, value = word.partition("=")
    return bool(equals) and is_secret(flag, value)
