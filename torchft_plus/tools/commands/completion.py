"""Completion for bash, zsh and fish. The shell calls the program, so the choices always match its parsers."""

from __future__ import annotations

import argparse

from lighthouse.common.command_line import GOOD, Parser
from lighthouse.tools import Command
from torchft_plus.core.config.run_file import TABLES
from torchft_plus.core.config.tables import keys_of

ASK = "--complete"
_BASH = f"""\
_torchft_plus() {{ COMPREPLY=($(torchft-plus {ASK} "${{COMP_WORDS[@]:1:$COMP_CWORD}}")); }}
complete -o default -F _torchft_plus torchft-plus"""
_SCRIPTS = {
    "bash": _BASH,
    "zsh": f"autoload -U +X bashcompinit && bashcompinit\n{_BASH}",
    "fish": f"complete -c torchft-plus -a '(torchft-plus {ASK} (commandline -opc)[2..] (commandline -ct))'",
}


def choices(parser: Parser, begun: str) -> list[str]:
    """Return the candidates for a partly typed argument. File names are left to the shell."""
    if not begun.startswith("-"):
        return list(_SCRIPTS) if parser.prog.endswith(" completion") else []
    keys = [f"--{table}.{key}" for table, kind in TABLES.items() for key in keys_of(kind)]
    return parser.flags + ([] if parser.get_default("overrides") is None else keys)


def _parser() -> Parser:
    parser = Parser(
        "completion",
        'Print the script that completes commands and flags: eval "$(torchft-plus completion bash)"',
    )
    parser.add_argument("shell", choices=_SCRIPTS, help="your shell")
    return parser


def _completion(options: argparse.Namespace) -> int:
    print(_SCRIPTS[options.shell])
    return GOOD


COMMANDS = {"completion": Command("print a shell completion script", _parser, _completion)}
