"""Checks that an untested torchtitan has what the newest adapter uses, so that a mismatch is reported by name at once.

Importing this module does not import torchtitan.
"""

from __future__ import annotations

import ast
import dataclasses
import importlib
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, get_args, get_type_hints

from torchft_plus.core.config import ConfigError
from torchft_plus.core.internals.check import Feature, describe, mismatch_message, require
from torchft_plus.core.internals.entry import Names
from torchft_plus.core.internals.versions import requirement
from torchft_plus.core.process.settings_error import SettingsError


def verify(version: str, prepare: Callable[[], object]) -> None:
    """Compare the installed torchtitan with the table of internals, and with the adapter's imports and config keys.

    Args:
        version: The installed version, for the message.
        prepare: Applies the patches that importing torchtitan needs on this machine.

    Raises:
        ConfigError: Something is missing. The message names the first few mismatches.
    """
    try:
        prepare()
        importlib.import_module("torchtitan.train")
        require(Feature.UNTESTED_TITAN)
        require(Feature.TITAN)
    except ImportError as error:
        raise ConfigError(
            f"torchtitan {version} cannot be imported ({error}). Upgrade torchft-plus, or install {requirement('torchtitan')}."
        ) from error
    except SettingsError as error:
        raise ConfigError(str(error)) from error
    if problem := describe(_imported_names()):
        raise ConfigError(problem)
    if keys := _missing_keys():
        raise ConfigError(mismatch_message("torchtitan", [f"its config has no key {key}" for key in keys]))


def _missing_keys() -> list[str]:
    """Return the config keys that the adapter uses and torchtitan lacks. The adapter's imports must have been checked."""
    from torchtitan.trainer import Trainer

    from torchft_plus.titan.v04.installed import TITAN

    keys = map(TITAN.key_for, TITAN.used_keys)
    return [key for key in keys if not _has_key(Trainer.Config, key)]


def _has_key(kind: Any, key: str) -> bool:
    """Return whether the dataclass ``kind`` has the dotted ``key``. For a union, one of its members must have it."""
    if not dataclasses.is_dataclass(kind):
        return any(_has_key(member, key) for member in get_args(kind))
    name, _, rest = key.partition(".")
    kinds = {field.name: field.type for field in dataclasses.fields(kind)}
    if name not in kinds or not rest:
        return name in kinds
    is_postponed = isinstance(kinds[name], str)
    return _has_key(get_type_hints(kind)[name] if is_postponed else kinds[name], rest)


def _imported_names() -> Iterator[Names]:
    """Yield the names of each ``from torchtitan.module import name`` in this package."""
    for file in sorted(Path(__file__).parent.glob("*.py")):
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and (module := node.module or "").startswith("torchtitan."):
                yield Names(module, has=" ".join(alias.name for alias in node.names))
