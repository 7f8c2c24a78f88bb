"""Parses the command line of a torchtitan 0.4 trainer: torchtitan's own few flags, and ``--any.field value``."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any

from torchtitan.config.override import parse_cli_imports

from torchft_plus.core.config import ConfigError
from torchft_plus.titan.fields import Flag

_STOCK_FLAGS = {"comm_backend": "comm.backend"}
_SUBCOMMAND = r"activation.checkpoint:"
"""torchtitan 0.3 selects the kind of activation checkpointing by a word such as ``activation-checkpoint:none``."""


def parse_flags(arguments: Sequence[str]) -> dict[str, Any]:
    """Return the values in ``arguments`` by their dotted names.

    ``--override`` is returned as a list under "override". ``--table.no_key`` sets a boolean to false.

    Raises:
        ConfigError: A word is not a flag or the value of one.
    """
    values: dict[str, Any] = {}
    rest = list(arguments)
    while rest:
        word = rest.pop(0)
        if re.fullmatch(f"{_SUBCOMMAND}none", word):
            values["activation_remat"] = False
            continue
        found = re.fullmatch(r"--(\w[\w.-]*)(?:=(.*))?", word, re.DOTALL)
        if found is None:
            raise ConfigError(
                f"{word!r} is not understood with this torchtitan: write --table.key value, or set it in the recipe."
            )
        name = found[1].replace("-", "_")
        text = found[2]
        if text is None and rest and not re.match(f"--|{_SUBCOMMAND}", rest[0]):
            text = rest.pop(0)
        without_no = re.sub(r"(^|\.)no_(\w+)$", r"\1\2", name)
        if name in ("override", "override.imports"):
            if text is None:
                raise ConfigError(f"--{name} needs a value, such as my_package.my_override.")
            try:
                values["override"] = [*values.get("override", ()), *parse_cli_imports([text])]
            except ValueError as error:
                raise ConfigError(f"--{name} {text} is invalid: {error}") from error
        elif text is None and without_no != name:
            values[without_no] = False
        else:
            values[_STOCK_FLAGS.get(name, name)] = Flag(text)
    return values
