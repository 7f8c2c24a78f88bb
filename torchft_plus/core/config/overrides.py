"""Reads and writes overrides: ``--[section.]key value`` on a command line, and the text of a setting's variable."""

import json
import re
from collections.abc import Sequence
from typing import Any, get_origin

from torchft_plus.core.config import toml_file
from torchft_plus.core.config.errors import ConfigError
from torchft_plus.core.config.spellings import alternatives, respell

Override = tuple[str, str, str | None]
"""(section, or "" for a top-level key; key; value as text, or None for a bare flag)"""


def parse_overrides(arguments: Sequence[str]) -> list[Override]:
    """Split ``--section.key value``, ``--section.key=value`` and bare ``--section.key`` (a flag). The section may be absent.

    Returns:
        (section, key, value) in order; value is None for a bare flag. Dashes in names become underscores.

    Raises:
        ConfigError: an argument has none of these forms.
    """
    found: list[Override] = []
    rest = list(arguments)
    while rest:
        word = rest.pop(0)
        match = re.fullmatch(
            r"--(?:([A-Za-z][\w-]*)\.)?([A-Za-z][\w-]*(?(1)[\w.-]*))(?:=(.*))?", word, re.DOTALL
        )
        if match is None:
            name = word.partition("=")[0]  # The value may be a secret.
            raise ConfigError(f"{name!r} is not understood: write overrides as --section.key value.")
        section, key, value = match[1] or "", match[2], match[3]
        if value is None and rest and not rest[0].startswith("--"):
            value = rest.pop(0)
        found.append((section.replace("-", "_"), key.replace("-", "_"), value))
    return found


def flag_of(section: str, key: str) -> str:
    """Return the flag that overrides a key."""
    return f"--{section}.{key}" if section else f"--{key}"


def as_arguments(overrides: Sequence[Override]) -> list[str]:
    """Return the words from which ``parse_overrides`` reads ``overrides``."""
    words: list[str] = []
    for section, key, text in overrides:
        flag = flag_of(section, key)
        if text is None:
            words.append(flag)
        else:
            words += [f"{flag}={text}"] if text.startswith("--") else [flag, text]
    return words


def override_value(text: str | None, kind: Any, name: str) -> Any:
    """Read ``text`` as the field's type would be written in TOML; strings need no quotes."""
    if text is None:
        if bool not in alternatives(kind):
            raise ConfigError(f"--{name} needs a value.")
        return True
    kinds = alternatives(kind)
    wants_text = str in kinds and int not in kinds
    # Numbers in a list or table of strings keep their spelling.
    parse_float = str if get_origin(kind) in (tuple, dict) else float
    source = text.lower() if text.lower() in ("true", "false") else text
    try:
        value = toml_file.parse(f"value = {source}", parse_float)["value"]
    except toml_file.TomlError as error:
        if isinstance(error, toml_file.TooDeep) and not wants_text:
            raise ConfigError(f"--{name} {error}.") from error
        value = text
    return text if wants_text and not isinstance(value, str) else respell(value, kind)


def as_toml(words: list[str]) -> str:
    """Return ``words`` as a TOML array. TOML's strings are JSON's, except that they may not contain DEL."""
    return json.dumps(words, ensure_ascii=False).replace("\x7f", r"\u007f")
