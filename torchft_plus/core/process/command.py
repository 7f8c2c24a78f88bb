"""Parses a script's command line, and gives the forms in which two commands are compared. Pure.

Only the script knows which of its options take a value, so the parser guesses. Releases have stored or sent a digest of
each form, so a form must keep its rules for ambiguous words, such as ``-1`` or ``a=b`` after an option.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterator, Sequence
from typing import NamedTuple

SCRIPT = "the script's name"
_OPTION = re.compile(r"(--?[A-Za-z][\w.-]*)(?:=(.*))?|\+*([A-Za-z][\w.]*)=(.+)", re.DOTALL)
"""An option with dashes, or an override in the style of Hydra."""
_PER_LAUNCH = ("--launch.", "--fault_tolerance.", "--local_rank", "--local-rank")
_ASKS_TO_RESUME = re.compile(r"[^=]*(resume|continue)|--(launch|fault_tolerance)\.", re.IGNORECASE)


class Word(NamedTuple):
    """One word of a command."""

    text: str
    option: str
    """The option that the word names or gives a value. Otherwise ``SCRIPT``, "argument 1" and so on."""
    value: str
    """The part of ``text`` that is a value."""
    follows: str
    """The word before, if that may take this one as its value: it has a dash and no "="."""

    @property
    def path(self) -> str:
        """The part of ``text`` that may name a file."""
        return self.text.rpartition("=")[2]


class Command:
    """A script with its arguments, as in ``sys.argv``. The script's folder is left out, since a project may move."""

    def __init__(self, argv: Sequence[str]) -> None:
        self.texts = [*map(os.path.basename, argv[:1]), *argv[1:]]
        self.words = list(_parse(self.texts))
        self.arguments = self.words[1:]

    def options(self) -> dict[str, str]:
        """Return the value of each option, to compare commands in any order. A repeated option joins its values."""
        values: dict[str, str] = {}
        for word in self.words:
            values[word.option] = values.get(word.option, "") + word.value
        return values

    def without_launch_options(self) -> Command:
        """Leave out what differs between the launches or ranks of one job, such as ``--local_rank 1``."""
        return self._with([word.text for word in self.arguments if not _is_per_launch(word)])

    def without_resume_options(self) -> Command:
        """Leave out what a user adds to continue a job, such as ``--resume FOLDER``."""
        return self._with([word.text for word in self.arguments if not _is_for_resuming(word)])

    def with_separate_values(self) -> Command:
        """Spell each ``--name=value`` as ``--name value``."""
        texts: list[str] = []
        for word in self.arguments:
            texts += word.text.split("=", 1) if word.text.startswith("--") else [word.text]
        return self._with(texts)

    def _with(self, arguments: Sequence[str]) -> Command:
        return Command([*self.texts[:1], *arguments])


def digest(text: str | bytes) -> str:
    """Return what is stored or logged in place of a part of a command or a file, which may be a secret."""
    try:
        data = os.fsencode(text)
    except UnicodeEncodeError:  # YAML keeps the halves of an escaped emoji apart.
        data = ascii(text).encode()
    return hashlib.sha256(data).hexdigest()[:12]


def _parse(texts: Sequence[str]) -> Iterator[Word]:
    follows = ""
    positionals = 0
    for text in texts:
        if match := _OPTION.fullmatch(text):
            yield Word(text, match[1] or match[3], match[2] or match[4] or "", follows)
        elif _OPTION.fullmatch(follows):
            yield Word(text, follows, text, follows)
        else:
            yield Word(text, f"argument {positionals}" if positionals else SCRIPT, text, follows)
            positionals += 1
        follows = text if text.startswith("-") and "=" not in text else ""


def _is_per_launch(word: Word) -> bool:
    is_value = word.follows.startswith(_PER_LAUNCH) and not word.text.startswith("--")
    return is_value or word.text.startswith(_PER_LAUNCH)


def _is_for_resuming(word: Word) -> bool:
    is_value = _asks_to_resume(word.follows) and not word.text.startswith("-")
    return is_value or _asks_to_resume(word.text)


def _asks_to_resume(text: str) -> bool:
    is_path = "/" in text.partition("=")[0]  # As in "texts/resumes".
    return _ASKS_TO_RESUME.match(text) is not None and not is_path
