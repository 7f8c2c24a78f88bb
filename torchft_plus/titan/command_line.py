"""Splits a trainer's command line into this plugin's arguments and torchtitan's."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from torchft_plus.core.config import OWN_TABLES, ConfigError
from torchft_plus.core.config.overrides import Override, parse_overrides

_SOURCES = ("--job.config_file", "--module", "--config", "--run")


@dataclass(frozen=True, slots=True)
class CommandLine:
    """A parsed command line."""

    file: Path | None
    function: str | None
    """``--run``, or ``--module`` and ``--config``, as "module:function"."""
    own: list[Override]
    """Overrides of this plugin's tables, and those that it reads too: ``training.steps`` and ``checkpointer = false``."""
    theirs: list[str]
    """torchtitan's arguments. ``--output-dir`` is spelt ``--dump_folder``."""


def split(arguments: Sequence[str]) -> CommandLine:
    """Split ``arguments``, the command line without the program name.

    Raises:
        ConfigError: The arguments name neither a run file nor both a module and a config.
    """
    sources: dict[str, str] = {}
    own: list[Override] = []
    theirs: list[list[str]] = []
    rest = renamed(arguments, {"--output_dir": "--dump_folder"})
    while rest:
        words = [rest.pop(0)]
        name, equals, value = words[0].partition("=")
        name = name[:2] + name[2:].replace("-", "_")
        # A word such as activation-checkpoint:none is a torchtitan 0.3 subcommand, not the previous flag's value.
        if not equals and rest and not re.match(r"--|activation.checkpoint:", rest[0]):
            words.append(value := rest.pop(0))
        is_own = name == "--chaos" or name.startswith(tuple(f"--{table}." for table in OWN_TABLES))
        if name == "--checkpointer" and value.lower() == "false":
            is_own = True
            theirs = [flag for flag in theirs if not re.match(r"--checkpoint(er)?\b", flag[0])]
        if is_own or name == "--training.steps":
            own += parse_overrides(words)
        if name in _SOURCES:
            sources[name] = value
        elif not is_own:
            theirs.append(words)
    file, module, function, run = map(sources.get, _SOURCES)
    if bool(module) != bool(function):
        raise ConfigError(
            "--module and --config go together: write --module my_package.recipes --config my_recipe."
        )
    if not (file or module or run):
        raise ConfigError(
            "--job.config_file is missing: give the TOML file that describes the run, or --module and --config."
        )
    recipe = f"{module}:{function}" if module else run
    return CommandLine(Path(file) if file else None, recipe, own, [word for flag in theirs for word in flag])


def renamed(words: Sequence[str], names: Mapping[str, str]) -> list[str]:
    """Return ``words`` with other names for some flags. The old names in ``names`` are spelt with underscores."""
    result: list[str] = []
    for word in words:
        flag, equals, value = word.partition("=")
        result.append(names.get(flag[:2] + flag[2:].replace("-", "_"), flag) + equals + value)
    return result
