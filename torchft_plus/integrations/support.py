"""Checks that a framework's version and settings are supported."""

from __future__ import annotations

import importlib.metadata
import logging
from collections.abc import Mapping

from torchft_plus.manager.settings import SettingsError
from torchft_plus.titan.versions import numbers

logger = logging.getLogger(__name__)

TESTED = {
    "transformers": (5, 27),
    "accelerate": (1, 16),
    "lightning": (2, 6),
    "trl": (1, 20),
    "torchrl": (0, 15),
    "deepspeed": (0, 19),
}


def check_version(package: str) -> None:
    """Raise SettingsError if ``package`` is older than the tested release, and log a warning if it is newer."""
    version, tested = importlib.metadata.version(package), "{}.{}".format(*TESTED[package])
    if numbers(version)[:2] < TESTED[package]:
        raise SettingsError(f"{package} {version} is not supported: install {package}>={tested}")
    if numbers(version)[:2] > TESTED[package]:
        logger.warning(
            "%s %s is newer than %s, which torchft_plus was tested with. If training fails, install %s==%s.*",
            *(package, version, tested, package, tested),
        )


def refuse(settings: Mapping[str, object]) -> None:
    """Raise SettingsError with the names of all ``settings`` whose value is true."""
    if used := [name for name, value in settings.items() if value]:
        raise SettingsError(
            f"torchft_plus does not support {', '.join(used)}. Remove it, or see docs/frameworks.md for alternatives"
        )
