"""Converts what ``versions/N`` in a run folder holds. A user can correct a run file, but not the copies that a run keeps.

Releases up to 0.7.0 accepted the keys and values below.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from lighthouse.migrations.events import RENAMED_KINDS

_KEYS: dict[str, str | None] = {
    "fault_tolerance.catch_up_max_steps": None,
    "fault_tolerance.process_group_timeout_ms": None,
    "fault_tolerance.sync_least_groups": "fault_tolerance.sync_min_groups",
    "launch.warm_spares": None,
}
"""Today's name of each key, or None if it is gone."""
_ON_DEATH = {"top_up": "recompute", "short": "skip"}
_PRELOADS = {"torchft_plus.torchft_api.manager": "torchft_plus.preload"}
"""Release 0.3.0 stored this default for scripts."""


def is_stored_copy(run_file: Path) -> bool:
    """Return whether a run file is the one that a version has stored."""
    return run_file.match("versions/[0-9]*/run.toml")


def current_run_file(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return a parsed run file in today's form. The release that stored it has checked it."""
    document = copy.deepcopy(dict(stored))
    for old, new in _KEYS.items():
        table, _, key = old.partition(".")
        value = document.get(table, {}).pop(key, None)
        if new is not None and value is not None:
            document[table][new.partition(".")[2]] = value
    _replace(document.get("fault_tolerance", {}), "on_death", _ON_DEATH)
    _replace(document.get("launch", {}).get("env", {}), "TORCHFT_PLUS_ON_DEATH", _ON_DEATH)
    for entry in document.get("chaos", ()):
        _replace(entry, "at_event", RENAMED_KINDS)
    return document


def current_program(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the contents of a ``program.json`` in today's form. A command of format 1 starts like any other."""
    env = dict(stored["env"])
    _replace(env, "TORCHFT_PLUS_ON_DEATH", _ON_DEATH)
    return {
        **stored,
        "env": env,
        "preload": [_PRELOADS.get(module, module) for module in stored["preload"]],
        "arguments": _current_arguments(stored.get("arguments", ())),
    }


def _current_arguments(stored: Sequence[str]) -> list[str]:
    """An update applies these overrides to the user's own run file."""
    arguments: list[str] = []
    words = iter(stored)
    for word in words:
        option, equals, value = word.partition("=")
        key = option[2:].replace("-", "_") if option.startswith("--") else ""
        if key not in _KEYS and key != "fault_tolerance.on_death":
            arguments.append(word)
            continue
        value = value if equals else next(words, "")
        if new := _KEYS.get(key, key):
            arguments += [f"--{new}", _ON_DEATH.get(value.strip("\"'"), value)]
    return arguments


def _replace(table: dict[str, Any], key: str, spellings: Mapping[str, str]) -> None:
    if key in table:
        table[key] = spellings.get(table[key], table[key])
