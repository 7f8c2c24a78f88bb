"""Shared command-line behavior: flag spelling, suggestions for typos, and one-line errors."""

from __future__ import annotations

import argparse
import difflib
import importlib.metadata
import math
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NoReturn

from lighthouse import __version__
from lighthouse.common.addresses import NAME_RULE, is_name

GOOD = 0
FAILED = 1
BAD_USE = 2
INTERRUPTED = 130
PROGRAM = "torchft-plus"
_ALONE = f"{PROGRAM}-lighthouse"
STATUSES = "exit status: 0 success, 1 failed or unreachable, 2 usage error (nothing was done), 130 Ctrl-C"


class UsageError(ValueError):
    """A command-line usage error."""


class Parser(argparse.ArgumentParser):
    """An argument parser that raises UsageError, accepts ``--job_id`` for ``--job-id``, and rejects abbreviations.

    Args:
        command: The subcommand's name.
        description: The text above the options in ``--help``. Line breaks are preserved.
        epilog: The text below the options. Line breaks are preserved.
    """

    def __init__(self, command: str, description: str, epilog: str = STATUSES, **more: Any) -> None:
        super().__init__(
            called(command),
            description=description,
            epilog=epilog,
            formatter_class=argparse.RawDescriptionHelpFormatter,
            allow_abbrev=False,
            **more,
        )

    @property
    def flags(self) -> list[str]:
        """The parser's long options."""
        return [flag for flag in self._option_string_actions if flag.startswith("--")]

    def read(self, words: Sequence[str]) -> argparse.Namespace:
        """Parse ``words`` like ``parse_args``, and suggest the nearest flag for an unknown one.

        The words after ``--`` are never flags. They go to the argument ``command``, if there is one.
        """
        end = words.index("--") if "--" in words else len(words)
        words, rest = [self._with_dashes(word) for word in words[:end]], words[end:]
        for word in words:
            flag = word.partition("=")[0]
            if flag.startswith("--") and flag not in self.flags and " " not in word:
                raise UsageError(
                    f"{flag!r} is not understood{hint(flag, self.flags) or f'; see {self.prog} --help'}"
                )
        if not any(action.dest == "command" and action.nargs == "*" for action in self._actions):
            return self.parse_args([*words, *rest])
        # argparse would refuse these words after a flag, and drop a second "--".
        options = self.parse_args(words)
        options.command = [*options.command, *rest[1:]]
        return options

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{message}; see {self.prog} --help")

    def _with_dashes(self, word: str) -> str:
        flag, sign, value = word.partition("=")
        return flag.replace("_", "-") + sign + value if flag.replace("_", "-") in self.flags else word


def called(command: str) -> str:
    """Return the full command line for ``command``. The standalone Lighthouse has its own program name."""
    if Path(sys.argv[0]).name == _ALONE:
        return _ALONE if command == "lighthouse" else f"{_ALONE} {command}"
    return f"{PROGRAM} {command}".strip()


def hint(word: str, known: Iterable[str]) -> str:
    """Return a "did you mean" suffix with the closest known word, or "" if none is close."""
    near = difflib.get_close_matches(word.replace("_", "-"), list(known), n=1, cutoff=0.7)
    return f"; did you mean {near[0]}?" if near else ""


def complain(error: object, status: int) -> int:
    """Write one line to standard error. Returns ``status``."""
    message = " ".join(str(error).split())
    print(f"{PROGRAM}: {message}{'' if message.endswith(('.', '?')) else '.'}", file=sys.stderr)
    return status


def version() -> str:
    """Return the text that ``--version`` prints."""
    alone = next(iter(importlib.metadata.distributions(name=_ALONE)), None) is not None
    return f"{_ALONE if alone else PROGRAM} {__version__}"


def whole(text: str) -> int:
    """Parse a non-negative integer option."""
    if not text.isascii() or not text.isdigit():
        raise argparse.ArgumentTypeError(f"{text!r} is not a whole number, 0 or more")
    return int(text)


def identifier(text: str) -> str:
    """Validate a job or group name, which may be empty."""
    if text and not is_name(text):
        raise argparse.ArgumentTypeError(f"{text!r} is not a valid name: use {NAME_RULE}")
    return text


def seconds(text: str) -> float:
    """Parse a positive, finite number of seconds."""
    try:
        if 0 < float(text) < math.inf:
            return float(text)
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"{text!r} is not a number of seconds above 0")
