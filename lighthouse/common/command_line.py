"""What all our commands have in common: dashes, hints at typos, and one line for a mistake."""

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

GOOD, FAILED, BAD_USE, INTERRUPTED = 0, 1, 2, 130
PROGRAM = "torchft-plus"
_ALONE = f"{PROGRAM}-lighthouse"
STATUSES = "exit status: 0 done, 1 failed or out of reach, 2 wrong use (nothing was done), 130 Ctrl-C"


class BadUse(ValueError):
    """One sentence about a wrong argument."""


class Parser(argparse.ArgumentParser):
    """Raises BadUse. It takes ``--job_id`` for ``--job-id``, and no abbreviation.

    Args:
        command: what follows the program's name.
        description: for ``--help``, with its own line breaks.
        epilog: the same.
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
        """All of its long options."""
        return [flag for flag in self._option_string_actions if flag.startswith("--")]

    def read(self, words: Sequence[str]) -> argparse.Namespace:
        """As ``parse_args``."""
        words = [self._with_dashes(word) for word in words]
        for word in words:
            flag = word.partition("=")[0]
            if flag.startswith("--") and flag not in self.flags and " " not in word:
                raise BadUse(
                    f"{flag!r} is not understood{hint(flag, self.flags) or f'; see {self.prog} --help'}"
                )
        return self.parse_args(words)

    def error(self, message: str) -> NoReturn:
        raise BadUse(f"{message}; see {self.prog} --help")

    def _with_dashes(self, word: str) -> str:
        flag, sign, value = word.partition("=")
        return flag.replace("_", "-") + sign + value if flag.replace("_", "-") in self.flags else word


def called(command: str) -> str:
    """How this user calls a command. A Lighthouse that is installed alone is a program of its own."""
    if Path(sys.argv[0]).name == _ALONE:
        return _ALONE if command == "lighthouse" else f"{_ALONE} {command}"
    return f"{PROGRAM} {command}".strip()


def hint(word: str, known: Iterable[str]) -> str:
    """The end of a sentence that names the nearest known word, if one is near."""
    near = difflib.get_close_matches(word.replace("_", "-"), list(known), n=1, cutoff=0.7)
    return f"; did you mean {near[0]}?" if near else ""


def complain(error: object, status: int) -> int:
    """Write one line to standard error. Returns ``status``."""
    sentence = " ".join(str(error).split())
    print(f"{PROGRAM}: {sentence}{'' if sentence.endswith(('.', '?')) else '.'}", file=sys.stderr)
    return status


def version() -> str:
    """For ``--version``."""
    alone = next(iter(importlib.metadata.distributions(name=_ALONE)), None) is not None
    return f"{_ALONE if alone else PROGRAM} {__version__}"


def whole(text: str) -> int:
    """The type of an option that is a whole number, 0 or more."""
    if not text.isascii() or not text.isdigit():
        raise argparse.ArgumentTypeError(f"{text!r} is no whole number, 0 or more")
    return int(text)


def identifier(text: str) -> str:
    """The type of an argument that names a job or a group, or is empty."""
    if text and not is_name(text):
        raise argparse.ArgumentTypeError(f"{text!r} is no name: give {NAME_RULE}")
    return text


def seconds(text: str) -> float:
    """The type of an option that is a finite time of more than 0."""
    try:
        if 0 < float(text) < math.inf:
            return float(text)
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"{text!r} is no number of seconds above 0")
