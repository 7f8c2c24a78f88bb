"""What a job declares about itself: its command, files and optimizer settings. Pure.

Only the settings are certain to matter. The rest is a guess, which decides where ``evidence.py`` cannot.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from lighthouse.history.programs import changed_parts, some
from torchft_plus.manager.job.autosaves.evidence import Answer, Finding

_PER_LAUNCH = ("--launch.", "--fault_tolerance.", "--local_rank", "--local-rank")
_OPTION = re.compile(r"(--?[A-Za-z][\w.-]*)(?:=(.*))?|\+*([A-Za-z][\w.]*)=(.+)", re.DOTALL)
_BOOKKEEPING = re.compile(
    r"(?<![a-z])(o|out|output|outdir|log|logs|logdir|logging|save|eval|print|report|verbose|wandb|run|job|workers|port)(?![a-z])"
)
_COUNT = re.compile(
    r"(steps?|epochs?|every|interval|freq|frequency|limit|level|verbose|workers|port|id|name|dir)$"
)
"""Tells ``--log_every 5`` from ``--log_lr 5``."""
_STAMP = re.compile(
    r"(?<!\d)(20\d\d[-_/.]?(0[1-9]|1[0-2])[-_/.]?(0[1-9]|[12]\d|3[01])([-_/.:T ]?\d+)*|(1[7-9]|2\d)(?!\d*0000)\d{8}(?!\d))"
)
"""A date with its time, or a Unix time."""
_NUMBER = re.compile(r"[-+]?(\d+(\.\d*)?|\.\d+)([eE][-+]?\d+)?")
_IS_NUMBER = "number "


@dataclass(frozen=True, slots=True)
class Identity:
    """Arguments and files are digests, so no secret reaches the disk."""

    command: list[str]
    program: dict[str, str]
    """See ``loaded_program.fingerprint``."""
    settings: dict[str, str]
    """The values with which the optimizers and schedulers were built. An autosave would overwrite them."""
    options: dict[str, str] | None = None
    """See ``options_of``. Release 0.4.0 has recorded only ``command``."""


class Changes(NamedTuple):
    """The names of what differs between two identities."""

    numbers: Sequence[str] = ()
    """Numeric options and settings files. One batch does not show a limit for clipping or the length of a schedule."""
    values: Sequence[str] = ()
    """Options with another text."""
    flags: Sequence[str] = ()
    """Other options that were added or removed."""
    code: Sequence[str] = ()
    """Source files and packages."""

    def settle(self, finding: Finding) -> Finding:
        """Return ``finding``, or a difference if it leaves one of these changes unanswered."""
        unanswered = list(self.numbers)
        if finding.answer >= Answer.UNCLEAR:
            unanswered += self.values
        if finding.answer is Answer.UNTESTED:
            unanswered += self.flags
        if finding.answer is Answer.DIFFERENT or not unanswered:
            return finding
        return Finding(Answer.DIFFERENT, f"it differs in {some(unanswered)}")


def identity_of(argv: Sequence[str], cwd: str, program: dict[str, str], settings: dict[str, str]) -> Identity:
    """Return the identity of a rank that was started with ``argv`` in the folder ``cwd``."""
    words = list(_kept([*map(os.path.basename, argv[:1]), *argv[1:]]))
    return Identity(list(map(_digest, words)), program, settings, options_of(words, cwd))


def _kept(words: Sequence[str]) -> Iterator[str]:
    takes_value = False
    for word in words:
        is_value, takes_value = takes_value and not word.startswith("--"), False
        if word.startswith(_PER_LAUNCH):
            takes_value = "=" not in word
        elif not is_value:
            yield word


def options_of(words: Sequence[str], cwd: str) -> dict[str, str]:
    """Return a digest for each option, without dates, ``cwd``, and the options for output and logging."""
    values: dict[str, str] = {}
    waiting = ""
    positionals = 0
    for word in words:
        if match := _OPTION.fullmatch(word):
            name = match[1] or match[3]
            values[name] = values.get(name, "") + (match[2] or match[4] or "")
            waiting = "" if "=" in word else name
        elif waiting:
            values[waiting] += word
            waiting = ""
        else:
            values[f"argument {positionals}" if positionals else "the script's name"] = word
            positionals += 1
    return {
        name: _value(text, cwd) for name, text in values.items() if not _is_bookkeeping(name.lower(), text)
    }


def _is_bookkeeping(name: str, text: str) -> bool:
    return bool(_BOOKKEEPING.search(name) and (_COUNT.search(name) or not _NUMBER.fullmatch(text)))


def _value(text: str, cwd: str) -> str:
    if text.endswith((".toml", ".yaml", ".yml")):
        return _IS_NUMBER + _digest(_STAMP.sub("", os.path.basename(text)))
    if _NUMBER.fullmatch(text) and not _STAMP.fullmatch(text):
        return _IS_NUMBER + _digest(repr(float(text)))
    return _digest(_STAMP.sub("", text.removeprefix(cwd)))


def _digest(word: str) -> str:
    return hashlib.sha256(os.fsencode(word)).hexdigest()[:12]


def changes_between(old: Identity, new: Identity) -> Changes:
    """Compare all but the ``settings``."""
    parts = changed_parts(old.program, new.program)
    code = [name for name in parts if name.endswith(".py") or name.startswith("package ")]
    files = [name for name in parts if name not in code]
    if old.options is None or new.options is None:
        return Changes(files, [], [] if old.command == new.command else ["the command"], code)
    changed = changed_parts(old.options, new.options)
    added_or_removed = sorted(old.options.keys() ^ new.options.keys())
    options = old.options | new.options
    numbers = [name for name in changed + added_or_removed if options[name].startswith(_IS_NUMBER)]
    texts = [name for name in changed if name not in numbers]
    return Changes(numbers + files, texts, [name for name in added_or_removed if name not in numbers], code)
