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
_INSTEAD = {
    "FSDP1": "Use FSDP2",
    "parallelism_config": "Use DDP or FSDP2, or train with TorchTitan for tensor and context parallelism",
    "split_batches": "Turn it off, and divide the batch size by the number of ranks in all groups",
    "SyncBatchNorm": "Use BatchNorm or GroupNorm",
}
"""The way forward for settings that several frameworks have."""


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


def refuse(settings: Mapping[str, object], instead: str | Mapping[str, str] = "") -> None:
    """Raise SettingsError if one of ``settings`` is in use. The message names it, and says what to do.

    Args:
        settings: for each setting's name, whether the script uses it.
        instead: the way forward, as a sentence without its period: one for all settings, or one for each name.
    """
    advice = dict.fromkeys(settings, instead) if isinstance(instead, str) else instead
    if sentences := [
        f"torchft_plus does not support {name}. {advice.get(name) or _INSTEAD.get(name, 'Train without it')}"
        for name, is_used in settings.items()
        if is_used
    ]:
        raise SettingsError(". ".join(sentences))
