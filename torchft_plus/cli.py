"""The ``torchft-plus`` command. Importing this module does not import torch."""

from __future__ import annotations

import importlib
import os
import sys
from collections.abc import Sequence

from lighthouse import cli as lighthouse_cli
from lighthouse.common.command_line import GOOD, PROGRAM, STATUSES, UsageError, hint, version
from lighthouse.manual import how_to_read
from lighthouse.tools import Command

_SECTIONS = {
    "Most jobs need only these": ("run", "verify", "report"),
    "Prepare a job": ("check", "chaos", "examples"),
    "Monitor and control": (
        "top",
        "dashboard",
        "status",
        "stacks",
        "drain",
        "scale",
        "update",
        "mark-dead",
        "save",
        "stop",
    ),
    "Clusters": ("slurm", "kubernetes", "skypilot", "agent", "lighthouse"),
    "More": ("docs", "simulate", "completion"),
}
_HOMES = (
    "commands.running",
    "commands.verifying",
    "commands.watching",
    "commands.updating",
    "commands.completion",
    "commands.rendering",
    "goodput.command",
)


def main(arguments: Sequence[str] | None = None) -> int:
    """Run the command line; returns the exit status."""
    words = list(sys.argv[1:] if arguments is None else arguments)
    return lighthouse_cli.guarded(lambda: _dispatch(words))


def _commands(until: str = "") -> dict[str, Command]:
    """Return all commands, or import only as many modules as it takes to find ``until``."""
    commands = {**lighthouse_cli.COMMANDS}
    for home in _HOMES:
        if until not in commands:
            commands |= importlib.import_module(f"torchft_plus.tools.{home}").COMMANDS
    return commands


def _dispatch(words: list[str]) -> int:
    if "_ARGCOMPLETE" in os.environ:  # The script of ``completion`` sets it.
        from torchft_plus.tools.commands.completion import complete

        names = [name for section in _SECTIONS.values() for name in section]
        complete(names, lambda name: _commands(until=name)[name].parser())
    name, *rest = words or ["--help"]
    if name == "lighthouse":
        return lighthouse_cli.dispatch(rest)
    if name == "--version":
        print(version())
        return GOOD
    commands = _commands(until=name)
    if name in commands:
        parser = commands[name].parser()
        if parser.get_default("overrides") is None:
            return commands[name].run(parser.read(rest))
        # Imported here, so that the commands that take no run start faster.
        from torchft_plus.tools.commands.run_arguments import hide_secret_arguments, read_run_arguments

        hide_secret_arguments()
        return commands[name].run(read_run_arguments(parser, rest))
    if name in ("--help", "-h", "help"):
        print(_help(commands))
    else:
        near = (
            "; did you mean run FILE?"
            if name.endswith(".toml")
            else hint(name, [*commands, "--version", "--help"])
        )
        raise UsageError(f"{name!r} is not a command{near or f'; see {PROGRAM} --help'}")
    return GOOD


def _help(commands: dict[str, Command]) -> str:
    lines = [
        f"usage: {PROGRAM} COMMAND [argument ...]",
        "",
        "Quorum-based fault tolerance for TorchTitan and PyTorch.",
        "",
        f"  {PROGRAM} run my_run.toml                                         # TorchTitan, or any run file",
        f"  {PROGRAM} run --replicas 2 --patch-trainers -- python train.py    # Hugging Face's Trainer or Lightning",
        f"  {PROGRAM} run --replicas 2 train.py                               # a ported loop",
    ]
    for title, names in _SECTIONS.items():
        lines += ["", f"{title}:", *(f"  {name:<12} {commands[name].summary}" for name in names)]
    more = f"Run {PROGRAM} COMMAND --help for a command's options, and {PROGRAM} --version for the version."
    return "\n".join([*lines, "", more, how_to_read(), f"{STATUSES}; run has more"])
