"""Expands ``autosave``, without losing the saves that a job has made under the name as it was written."""

from __future__ import annotations

import os
import re

from torchft_plus.core.config.paths import Expander, escape
from torchft_plus.core.config.spellings import OFF_WORDS
from torchft_plus.core.config.urls import local_path, without_password
from torchft_plus.migrations.autosaves import is_folder_named

_CREDENTIALS = re.compile(r"[^/]*://[^/]*@")


def expand_autosave(text: str, paths: Expander, key: str) -> str:
    """Return the location that ``text`` names, and add any warnings to ``paths``. Raises ConfigError."""
    if text.lower() in OFF_WORDS:
        return _off_or_folder(text, paths, key)
    literal = local_path(text)
    if literal is None:
        return _expand_url(text, paths, key)
    if "$" in text and os.path.isdir(literal):
        paths.warnings.append(
            f"{key} is not expanded, because {os.path.abspath(literal)} exists as written: move that folder to its"
            " expanded name, or remove it"
        )
        return text
    expanded = paths.path(text, key)
    return "off" if expanded.lower() in OFF_WORDS else expanded


def escape_autosave(location: str) -> str:
    """Return a text that expands to ``location`` in any environment."""
    credentials, rest = _split(location)
    return credentials + escape(rest)


def _split(text: str) -> tuple[str, str]:
    """Split a URL after its password, in which a dollar sign is only that."""
    found = _CREDENTIALS.match(text)
    end = found.end() if found else 0
    return text[:end], text[end:]


def _off_or_folder(word: str, paths: Expander, key: str) -> str:
    if not is_folder_named(word):
        return "off"
    paths.warnings.append(
        f"{key} is the folder ./{word}, because a job has left autosaves there: write ./{word} to keep using it after"
        " this job, or off to turn autosave off"
    )
    return f"./{word}"


def _expand_url(text: str, paths: Expander, key: str) -> str:
    credentials, rest = _split(text)
    if paths.has_only_unset_names(rest):
        paths.warnings.append(
            f"{key} is used as written, because {without_password(text)} names no variable that is set: set it, or"
            " write $$ for each dollar sign"
        )
        return text
    expanded = credentials + paths.path(rest, key)
    if text not in (expanded, escape_autosave(expanded)):
        paths.warnings.append(
            f"{key} is expanded to {without_password(expanded)}: to resume a job that has saved under the"
            " unexpanded name, write $$ for each dollar sign"
        )
    return expanded
