"""Checks that an untested torchtitan has what the newest adapter uses, so that a mismatch is reported by name at once.

Importing this module does not import torchtitan.
"""

from __future__ import annotations

import ast
import importlib
from collections.abc import Callable, Iterator
from pathlib import Path

from torchft_plus.core.config import ConfigError
from torchft_plus.core.internals.check import Feature, describe, require
from torchft_plus.core.internals.entry import Names
from torchft_plus.core.internals.versions import requirement
from torchft_plus.core.process.settings_error import SettingsError


def verify(version: str, prepare: Callable[[], object]) -> None:
    """Compare the installed torchtitan with the table of internals, and with the adapter's imports.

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


def _imported_names() -> Iterator[Names]:
    """Yield the names of each ``from torchtitan.module import name`` in this package."""
    for file in sorted(Path(__file__).parent.glob("*.py")):
        for node in ast.walk(ast.parse(file.read_text(encoding="utf-8"))):
            if isinstance(node, ast.ImportFrom) and (module := node.module or "").startswith("torchtitan."):
                yield Names(module, has=" ".join(alias.name for alias in node.names))
