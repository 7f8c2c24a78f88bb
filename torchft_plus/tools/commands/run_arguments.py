"""Reads the command line of the commands that take a run: a run file, overrides, flags and a program.

Flags and the program become overrides, so that a launcher, its agents and a rendered job all read the same run.
"""

from __future__ import annotations

import argparse
import contextlib
import os
import re
import shlex
import sys
from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from pathlib import Path

from lighthouse.common.command_line import PROGRAM, Parser, UsageError, whole
from torchft_plus.core.config import secret_arguments
from torchft_plus.core.config.overrides import as_toml, parse_overrides
from torchft_plus.core.config.run_file import NO_FILE, TABLES, Launch, read_document
from torchft_plus.core.config.top_level import check_top_level
from torchft_plus.core.launch.host import prctl
from torchft_plus.core.launch.updates.program import entry_point

_RENDEZVOUS = "the launcher chooses each group's address and port"
_LOGS = "each rank's output goes to logs/ in the run folder"
_SUPERVISION = "the launcher starts and watches the ranks itself"
_IGNORED = {
    **dict.fromkeys(("--master-addr", "--master-port", "--local-addr"), _RENDEZVOUS),
    **dict.fromkeys(("--rdzv-backend", "--rdzv-endpoint", "--rdzv-id", "--rdzv-conf"), _RENDEZVOUS),
    **dict.fromkeys(("--log-dir", "--redirects", "-r", "--tee", "-t", "--logs-specs"), _LOGS),
    **dict.fromkeys(("--local-ranks-filter", "--log-line-prefix-template", "--event-log-handler"), _LOGS),
    **dict.fromkeys(("--duplicate-stdout-filters", "--duplicate-stderr-filters"), _LOGS),
    **dict.fromkeys(("--monitor-interval", "--start-method", "--role", "--node-rank"), _SUPERVISION),
}
"""torchrun's flags that take a value and have no effect here, with the reason."""
_REFUSED = {
    "--run-path": "remove it, and the script is run by python",
    "--numa-binding": "put numactl in front of the command instead",
    "--virtual-local-rank": "use --gpus-per-rank to give each group its own GPUs",
    "--signals-to-handle": "remove it",
    "--shutdown-timeout": "use --launch.stop_grace_s",
    "--exit-barrier-timeout": "use --launch.finish_timeout_s",
}
"""torchrun's flags whose effect would be missed, with the way forward."""
_SWITCHES = {f"--launch.{key.name}".replace("_", "-") for key in fields(Launch) if key.type is bool}
"""The overrides that need no value, so that the command may follow them."""
_PLAIN_KEYS = ("replicas", "gpus_per_rank", "max_restarts", "patch_trainers", "rehearse")


def add_run_flags(parser: Parser) -> None:
    """Add the flags that describe a run without a run file."""
    own = parser.add_argument_group("the run (these flags and COMMAND override a run file)")
    own.add_argument("--replicas", type=whole, metavar="N", help="the number of replica groups")
    own.add_argument("--ranks-per-replica", type=whole, metavar="N", help="processes per group (default: 1)")
    own.add_argument(
        "--gpus-per-rank", type=whole, metavar="N", help="request GPUs, and give each group its own"
    )
    own.add_argument(
        "--patch-trainers",
        action="store_const",
        const="true",
        help="make the command's Hugging Face or Lightning Trainer fault tolerant, with no change to its code",
    )
    own.add_argument(
        "--autosave", metavar="FOLDER", help="save the job's state here, and resume from it in a later launch"
    )
    own.add_argument(
        "--rehearse",
        action="store_const",
        const="true",
        help="take the real job through a kill, a return, a stop and a resume on its hosts, and print a report",
    )
    own.add_argument(
        "--stock",
        type=_stock_command,
        metavar='"COMMAND"',
        help="for verify and --rehearse: a ported script's original command, with which the job is compared",
    )
    torchrun = parser.add_argument_group("torchrun's flags, which describe one group")
    torchrun.add_argument("--nproc-per-node", type=_processes, metavar="N", help="processes per host")
    torchrun.add_argument("--nnodes", type=_nodes, metavar="N", help="hosts per group (default: 1)")
    torchrun.add_argument(
        "--max-restarts", type=whole, metavar="N", help="restarts in a row without a new step (default: 3)"
    )
    torchrun.add_argument("--standalone", action="store_true", help="has no effect")
    kind = torchrun.add_mutually_exclusive_group()
    kind.add_argument("-m", "--module", action="store_true", help="run COMMAND with python -m")
    kind.add_argument("--no-python", action="store_true", help="run COMMAND itself, even if it ends in .py")


def _stock_command(text: str) -> list[str]:
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise argparse.ArgumentTypeError(f"{text!r} is not a command: {error}") from None
    if not words:
        raise argparse.ArgumentTypeError('give the original command, as in "python original.py"')
    return ["python", *words] if words[0].endswith(".py") else words


def _processes(text: str) -> int:
    if text in ("auto", "cpu", "gpu", "xpu"):
        raise argparse.ArgumentTypeError(f"give a number instead of {text!r}, since groups may share a host")
    return _positive(text)


def _nodes(text: str) -> int:
    least, colon, most = text.partition(":")
    if colon and least != most:
        raise argparse.ArgumentTypeError(
            f"{text!r} is a range, but a group has a fixed size: give one number, and let the number of groups"
            " vary with --launch.max_replicas"
        )
    return _positive(least)


def _positive(text: str) -> int:
    if not (count := whole(text)):
        raise argparse.ArgumentTypeError("give 1 or more")
    return count


@dataclass
class _Words:
    """A command line, sorted by who reads each word."""

    own: list[str] = field(default_factory=list[str])
    overrides: list[str] = field(default_factory=list[str])
    file: Path = NO_FILE
    command: list[str] | None = None
    notes: list[str] = field(default_factory=list[str])


def read_run_arguments(parser: Parser, words: Sequence[str]) -> argparse.Namespace:
    """Parse ``words``. In the result, ``file`` and ``overrides`` describe the whole run. Raises UsageError."""
    takes_flags = "--replicas" in parser.flags
    found = _sort(parser, list(words), takes_flags)
    _check_top_level(found, parser)
    options = parser.read(found.own)
    options.overrides = [*take_secret_arguments(), *secret_arguments.with_values(found.overrides, os.environ)]
    if takes_flags:
        given = {key for section, key, _ in parse_overrides(found.overrides) if section == "launch"}
        settings = _settings(options, found.command)
        if twice := sorted(given & settings.keys()):
            raise UsageError(f"--launch.{twice[0]} is also set by another argument: remove one of the two")
        options.overrides += [f"--launch.{key}={value}" for key, value in settings.items()]
        if options.autosave is not None:
            options.overrides.append(f"--fault_tolerance.autosave={options.autosave}")
        if options.file is None and "command" not in given | settings.keys():
            parser.error("the following arguments are required: FILE, or a command after --")
        if options.file is None and "replicas" not in given | settings.keys():
            found.notes.append("the run has one group, which no other can replace: add --replicas N")
    options.file = options.file or NO_FILE
    for note in found.notes:
        print(f"{PROGRAM}: warning: {note}.", file=sys.stderr)
    return options


def take_secret_arguments() -> list[str]:
    """Return the overrides in the environment, and remove them: a run that the job starts must not get them."""
    return secret_arguments.decoded(os.environ.pop(secret_arguments.VARIABLE, ""))


def hide_secret_arguments() -> None:
    """Take the secrets that the user has typed off this process's command line, and so off those of its forks."""
    with contextlib.suppress(OSError):  # The system has no /proc.
        shown = prctl.shown_command()
        if (masked := secret_arguments.masked(shown)) != shown:
            prctl.show_command(masked)


def read_command(words: Sequence[str]) -> list[str]:
    """Return the program that ``run`` would start for the ``words`` after ``--``. Raises UsageError if they hold flags."""
    rest = list(words)[_torchrun_words(list(words)) :]
    options = argparse.Namespace(module=False, no_python=False, patch_trainers=True)
    if rest and rest[0].startswith("-") and rest[0] != "-m":
        raise UsageError(
            f"the command cannot take {rest[0]!r} here, because the groups keep their size: remove it"
        )
    return _program(options, rest)


def _sort(parser: Parser, rest: list[str], takes_flags: bool) -> _Words:
    found = _Words()
    has_file = False
    while rest:
        word = rest.pop(0)
        flag, equals, value = word.partition("=")
        flag = flag.replace("_", "-")
        is_own = flag in parser.flags or (takes_flags and flag in (*_REFUSED, *_IGNORED))
        if re.match(r"--[\w-]+\.", word) or (re.fullmatch(r"--[A-Za-z][\w-]*", flag) and not is_own):
            has_value = not equals and bool(rest) and _is_value(rest, found.own)
            has_value = has_value and not (flag in _SWITCHES and _begins_command(rest[0], []))
            found.overrides += [word, rest.pop(0)] if has_value else [word]
        elif not takes_flags:
            found.own.append(word)
        elif word == "--" or _begins_command(word, found.own):
            command = rest if word == "--" else [word, *rest]
            if not (skipped := _torchrun_words(command)):
                found.command = command
                break
            rest = command[skipped:]
            has_file = True
        elif flag in _REFUSED:
            raise UsageError(f"torchrun's {flag} is not supported: {_REFUSED[flag]}")
        elif flag in _IGNORED:
            value = value if equals or not rest else rest.pop(0)
            if flag == "--node-rank" and value != "0":
                raise UsageError(
                    f"--node-rank is {value!r}, but one launcher starts all nodes: run it once, with"
                    f" --launch.backend or through {PROGRAM} slurm"
                )
            found.notes.append(f"{flag} has no effect, because {_IGNORED[flag]}")
        elif word.startswith("-"):
            action = parser._option_string_actions.get(flag)  # pyright: ignore[reportPrivateUsage]
            has_value = (action is None or action.nargs != 0) and not equals and bool(rest)
            found.own += [word, rest.pop(0)] if has_value else [word]
        elif has_file:
            raise UsageError(f"{word!r} is not understood: give one run file, or put -- before the command")
        else:
            has_file = True
            found.file = Path(word)
            found.own.append(word)
    return found


def _check_top_level(found: _Words, parser: Parser) -> None:
    """Refuse a misspelt flag before its value, or a missing option, is reported in its place. Raises ConfigError."""
    overrides = parse_overrides(found.overrides)
    keys = [key for section, key, _ in overrides if not section]
    if not keys or "--replicas" not in parser.flags:  # An agent checks them when it reads the run.
        return
    document = read_document(found.file)
    if "run" in keys:
        document["run"] = ""
    elif found.command is not None or found.file == NO_FILE:
        document = {"launch": {"command": found.command}}
    for key in keys:
        check_top_level(key, document, TABLES, parser)


def _is_value(rest: list[str], own: list[str]) -> bool:
    """Return whether the first of ``rest`` is the value of the override before it, which may be a bare flag."""
    word, *later = rest
    if word.startswith("--") or word == "-m":
        return False
    # A .toml word is the run file, unless there is another one, or a command that needs none.
    has_other = any(
        argument.endswith(".toml") or argument in ("--", str(NO_FILE)) for argument in (*own, *later)
    )
    return has_other or not word.endswith(".toml")


def _begins_command(word: str, own: list[str]) -> bool:
    """Return whether ``word`` is the program, which torchrun's users write without ``--``."""
    if word.startswith("-") or word.endswith(".toml"):
        return False
    is_program = word.endswith(".py") or re.fullmatch(r"python[\d.]*|torchrun", os.path.basename(word))
    return bool(is_program or {"-m", "--module", "--no-python", "--no_python"} & set(own))


def _torchrun_words(command: list[str]) -> int:
    """Return how many words of ``command`` start torchrun, whose place the launcher takes."""
    if not command:
        return 0
    kind, place = entry_point(command)
    if kind == "module" and command[place] == "torch.distributed.run":
        return place + 1
    return int(os.path.basename(command[0]) == "torchrun")


def _settings(options: argparse.Namespace, command: list[str] | None) -> dict[str, object]:
    """Return the keys of ``[launch]`` that the flags and the command set, as an override spells them."""
    settings = {key: getattr(options, key) for key in _PLAIN_KEYS} | _layout(options)
    if command is not None or options.module or options.no_python:
        text = as_toml(_program(options, command or []))
        settings |= {"command": text, "expand_command": "false"}  # The shell has done that.
    if options.stock:
        settings["stock_command"] = as_toml(options.stock)
    return {key: value for key, value in settings.items() if value is not None}


def _layout(options: argparse.Namespace) -> dict[str, int | None]:
    ranks = options.ranks_per_replica
    per_host = options.nproc_per_node
    hosts = options.nnodes
    if per_host is None:
        return {"ranks_per_replica": hosts if ranks is None else ranks, "hosts_per_replica": hosts}
    hosts = hosts or max(1, (ranks or 0) // per_host)
    if ranks not in (None, hosts * per_host):
        raise UsageError(
            f"--ranks-per-replica is {ranks}, but --nnodes x --nproc-per-node, which describe one group, is"
            f" {hosts * per_host}: remove one of them"
        )
    return {"ranks_per_replica": hosts * per_host, "hosts_per_replica": hosts}


def _program(options: argparse.Namespace, command: list[str]) -> list[str]:
    if not command or not command[0]:
        raise UsageError("the command is missing: end the line with it, as in -- python train.py")
    if command[0] == "-m":
        return ["python", *command]
    if command[0].startswith("-"):
        raise UsageError(f"the command begins with {command[0]!r}: put the launcher's flags before --")
    if options.module:
        return ["python", "-m", *command]
    if command[0].endswith(".py") and not options.no_python:
        return ["python", *command]
    program = Path(command[0]).name
    is_accelerate = [program, *command[1:2]] == ["accelerate", "launch"]
    if program == "deepspeed" or (is_accelerate and not options.patch_trainers):
        raise UsageError(
            f"{program} would start ranks of its own in each rank: give the script itself as the command, and the"
            " number of processes with --ranks-per-replica"
        )
    return command
