"""Expands ``~`` and ``$VAR`` in the paths of a run file. docs/configuration.md has the syntax.

Each process expands the paths that it uses. Ranks expand TorchTitan's keys that end in ``path``, ``folder``, ``dir``,
``file`` or ``csv``, with ``launch.env`` applied.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any, cast

from torchft_plus.core.config.errors import ConfigError

_VARIABLE = re.compile(r"\$(?:\$|([A-Za-z_]\w*)|\{([A-Za-z_]\w*)\}|(\{[^}]*\}?))", re.ASCII)
_PATH_KEY = re.compile(r"(^|[._-])(path|folder|dir|file|csv)$")
_PATH_WORD = re.compile(r"(--?[\w.-]+=)?((?:~[\w.-]*|\.{0,2}|\$\w+|\$\{\w+\})/\S*|~)")


def escape(path: str) -> str:
    """Return a text that expands to the absolute ``path``."""
    return path.replace("$", "$$")


def for_shell(path: str, must_expand: bool = True) -> str:
    """Return a word in which bash expands ``~`` and ``$VAR``, and nothing else.

    A variable without a value ends the script if ``must_expand`` is set, and otherwise stays as text.
    """
    parts: list[str] = []
    end = 0
    if home := re.match(r"~[\w.-]*(?=/|$)", path):
        parts.append(f'"$(echo {home[0]})"')
        end = home.end()
    for found in _VARIABLE.finditer(path):
        parts.append(shlex.quote(path[end : found.start()]))
        if name := found[1] or found[2]:
            parts.append(f'"${{{name}:?}}"' if must_expand else f'"${{{name}:-\\${name}}}"')
        else:
            parts.append(shlex.quote(found[0] if found[3] else "$"))
        end = found.end()
    parts.append(shlex.quote(path[end:]))
    return "".join(part for part in parts if part != "''")


def if_path_for_shell(text: str) -> str:
    """Like ``Expander.if_path``, but return a word for bash to expand."""
    found = _PATH_WORD.fullmatch(text)
    return (found[1] or "") + for_shell(found[2], must_expand=False) if found else shlex.quote(text)


def is_path_key(key: str) -> bool:
    """Return whether a key of the trainer's tables holds a path, going by its name."""
    return _PATH_KEY.search(key) is not None


def _checked(path: str, key: str) -> str:
    """Return ``path``, or raise ConfigError if Linux cannot have a file of that name."""
    if "\0" in path:
        raise ConfigError(f"{key} is {path!r}, but a path cannot contain a NUL character: remove it.")
    data = path.encode(errors="replace")
    if "://" not in path and (len(data) > 4095 or max(map(len, data.split(b"/"))) > 255):
        raise ConfigError(
            f"{key} is too long: a path has at most 4,095 bytes, and each name in it at most 255."
        )
    return path


@dataclass
class Expander:
    """Expands paths with the variables of ``environment``.

    A path that exists as written is not expanded, so a run that saved into a folder named ``~`` still finds its
    checkpoints.

    Args:
        elsewhere: the paths are for another machine, so one that cannot be expanded here is only a warning.
    """

    environment: Mapping[str, str]
    elsewhere: bool = False
    warnings: list[str] = field(default_factory=list[str])

    def path(self, text: str, key: str) -> str:
        """Expand the value of ``key``. Raises ConfigError."""
        try:
            return _checked(self._expand(_checked(text, key), key), key)
        except LookupError as error:
            problem = f"{key} is {text!r}, but {error}"
            if not self.elsewhere:
                raise ConfigError(f"{problem}: correct that, or write $$ for a dollar sign.") from error
            self.warnings.append(f"{problem} here: the machine that runs the job must be able to expand it")
            return text

    def has_only_unset_names(self, text: str) -> bool:
        """Return whether ``text`` has a ``$NAME`` that is not set, and neither one that is set nor a ``${``."""
        matches = [found for found in _VARIABLE.finditer(text) if found[0] != "$$"]
        return bool(matches) and all(found[1] and found[1] not in self.environment for found in matches)

    def if_path(self, text: str, key: str) -> str:
        """Expand an argument or a variable's value if it looks like a path, alone or after ``--flag=``.

        The program may expand the text itself, so one that cannot be expanded is passed on with a warning.
        """
        found = _PATH_WORD.fullmatch(text)
        return (found[1] or "") + self._or_unchanged(found[2], key) if found else text

    def search_path(self, text: str, key: str) -> str:
        """Like ``if_path``, for each entry of a value such as that of PYTHONPATH."""
        return os.pathsep.join(self._or_unchanged(entry, key) for entry in text.split(os.pathsep))

    def table(self, table: Mapping[str, Any], prefix: str = "") -> dict[str, Any]:
        """Return a copy of a trainer's nested tables with their paths expanded. Raises ConfigError."""
        result = dict(table)
        for key, value in table.items():
            if isinstance(value, dict):
                result[key] = self.table(cast(dict[str, Any], value), f"{prefix}{key}.")
            elif isinstance(value, str) and is_path_key(key):
                result[key] = self.path(value, prefix + key)
        return result

    def flags(self, words: list[str]) -> list[str]:
        """Return a trainer's command line with its paths expanded. Raises ConfigError."""
        result = list(words)
        for place, word in enumerate(words):
            flag, equals, value = word.partition("=")
            if not (flag.startswith("--") and is_path_key(flag)):
                continue
            if equals:
                result[place] = f"{flag}={self.path(value, flag)}"
            elif place + 1 < len(words):
                result[place + 1] = self.path(words[place + 1], flag)
        return result

    def _or_unchanged(self, text: str, key: str) -> str:
        try:
            return self._expand(text, key)
        except LookupError as error:
            self.warnings.append(f"{key} has {text!r}, which is passed on as written because {error}")
            return text

    def _expand(self, text: str, key: str) -> str:
        """Expand ``text``, unless it names something that exists as written. Raises LookupError."""
        literal = text
        try:
            expanded = self._substitute(text)
            if expanded == text or not os.path.lexists(text):
                return expanded
        except LookupError:
            literal = re.sub(r"(\$[^/$]*)/[^$]*$", r"\1", text)  # Up to the last folder with a dollar sign.
            if not os.path.lexists(literal):
                raise
        self.warnings.append(f"{key} is not expanded, because {os.path.abspath(literal)} exists as written")
        return text

    def _substitute(self, text: str) -> str:
        home = ""
        if found := re.match(r"~([\w.-]*)(?=/|$)", text):
            home = (not found[1] and self.environment.get("HOME")) or os.path.expanduser(found[0])
            if home == found[0]:
                raise LookupError(f"there is no home directory {found[0]}")
            text = text[found.end() :]
        return home + _VARIABLE.sub(self._value, text)

    def _value(self, found: re.Match[str]) -> str:
        if found[3]:
            raise LookupError(f"{found[0]} is not of the form $NAME or ${{NAME}}")
        if not (name := found[1] or found[2]):
            return "$"
        # An empty value would turn $SCRATCH/runs into /runs.
        if not self.environment.get(name):
            raise LookupError(f"the variable {name} is {'empty' if name in self.environment else 'not set'}")
        return self.environment[name]
