"""Completion for bash, zsh and fish, by argcomplete. The shell calls the program, so the choices always match its parsers."""

from __future__ import annotations

import argparse
import os
from collections.abc import Callable, Iterable

from lighthouse.common.command_line import GOOD, PROGRAM, Parser
from lighthouse.tools import Command


def complete(names: Iterable[str], parser_of: Callable[[str], Parser]) -> None:
    """Send the shell the candidates for its line, and exit. To keep it responsive, only the typed command is imported."""
    import argcomplete

    program = argparse.ArgumentParser(PROGRAM)
    program.add_argument("--version", action="store_true")
    commands = program.add_subparsers()
    typed = os.environ["COMP_LINE"].split()
    for name in names:
        parents = [_with_keys(parser_of(name))] if name in typed else []
        commands.add_parser(name, parents=parents, add_help=False)
    argcomplete.autocomplete(program, always_complete_options=False)


def _with_keys(parser: Parser) -> Parser:
    """Add a flag for each key of the run file, if the command takes overrides."""
    if parser.get_default("overrides") is not None:
        from torchft_plus.core.config.run_file import TABLES
        from torchft_plus.core.config.tables import keys_of

        for table, kind in TABLES.items():
            for key in keys_of(kind):
                # A boolean needs no value.
                parser.add_argument(f"--{table}.{key}", nargs="?")
    return parser


def _parser() -> Parser:
    parser = Parser(
        "completion",
        'Print the script that completes commands and flags: eval "$(torchft-plus completion bash)"',
    )
    parser.add_argument("shell", choices=("bash", "zsh", "fish"), help="your shell")
    return parser


def _completion(options: argparse.Namespace) -> int:
    from argcomplete.shell_integration import shellcode

    print(shellcode([PROGRAM], shell=options.shell))
    return GOOD


COMMANDS = {"completion": Command("print a shell completion script", _parser, _completion)}
