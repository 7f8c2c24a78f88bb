"""Finds the script or module that an interpreter's command line runs."""

from __future__ import annotations

import os
import re
from collections.abc import Sequence
from typing import Literal

_PYTHON = re.compile(r"python[\d.]*t?")
_SHELLS = ("sh", "bash", "dash", "zsh")


def takes_code(word: str) -> bool:
    """Return whether ``word`` is an option such as ``-c`` or ``-lc``, which is followed by source code."""
    return re.fullmatch(r"-[A-Za-z]*c", word) is not None


def option_without_path(options: Sequence[str]) -> str | None:
    """Return the first of Python's ``options`` that keeps it from importing a ``sitecustomize`` on ``PYTHONPATH``."""
    return next((option for option in options if re.match(r"-[bBdiOPqRsuvx]*[EIS]", option)), None)


def entry_point(command: Sequence[str]) -> tuple[Literal["script", "module", "nothing", "unknown"], int]:
    """Return what Python or a shell runs, and its index in ``command``. For other programs it is "unknown"."""
    program = os.path.basename(command[0])
    is_python = _PYTHON.fullmatch(program) is not None
    if not is_python and program not in _SHELLS:
        return "unknown", 0
    # The group is an option that takes the next word as its value.
    options = r"-(?:[bBdEiIOPqRsSuvx]*(?:([WXm])|[WX].+)?)" if is_python else r"-(?:[euvxl]*(o)?)"
    place = 1
    while place < len(command):
        if not command[place].startswith(("-", "+")):
            return "script", place
        found = re.fullmatch(options, command[place])
        if found is None or command[place] == "-":
            return "unknown", 0
        if found[1] == "m" and place + 1 < len(command):
            return "module", place + 1
        place += 2 if found[1] else 1
    return "nothing", 0
