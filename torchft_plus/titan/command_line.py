"""Splits a trainer's command line into this plugin's arguments and torchtitan's."""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from torchft_plus.core.config import OWN_TABLES, ConfigError
from torchft_plus.core.config.overrides import Override, parse_overrides

_SOURCES = ("--job.config_file", "--module", "--config")


@dataclass(frozen=True, slots=True)
class CommandLine:
    """A parsed command line."""

    file: Path | None
    function: str | None
    """``--module`` and ``--config``, as "module:function"."""
    own: list[Override]
    """Overrides of this plugin's tables, and of ``training.steps``, which the validation of those tables reads."""
    theirs: list[str]
    """torchtitan's arguments, unchanged."""


def split(arguments: Sequence[str]) -> CommandLine:
    """Split ``arguments``, the command line without the program name.

    Raises:
        ConfigError: The arguments name neither a run file nor both a module and a config.
    """
    sources: dict[str, str] = {}
    own: list[Override] = []
    theirs: list[str] = []
    rest = list(arguments)
    while rest:
        words = [rest.pop(0)]
        name, equals, value = words[0].partition("=")
        name = name[:2] + name[2:].replace("-", "_")
        # A word such as activation-checkpoint:none is a torchtitan 0.3 subcommand, not the previous flag's value.
        if not equals and rest and not re.match(r"--|activation.checkpoint:", rest[0]):
            words.append(value := rest.pop(0))
        is_own = name.startswith(tuple(f"--{table}." for table in OWN_TABLES))
        if is_own or name == "--training.steps":
            own += parse_overrides(words)
        if name in _SOURCES:
            sources[name] = value
        elif not is_own:
            theirs += words
    file, module, function = map(sources.get, _SOURCES)
    if bool(module) != bool(function):
        raise ConfigError(
            "--module and --config go together: write --module my_package.recipes --config my_recipe."
        )
    if not file and not module:
        raise ConfigError(
            "--job.config_file is missing: give the TOML file that describes the run, or --module and --config."
        )
    return CommandLine(Path(file) if file else None, f"{module}:{function}" if module else None, own, theirs)
