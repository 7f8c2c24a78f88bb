"""Checks that a framework's version and settings are supported."""

from __future__ import annotations

import importlib.metadata
import logging
from collections.abc import Mapping

from packaging.version import Version

from torchft_plus.core.internals.versions import OLDEST, TESTED, requirement
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.scripting.watch.stock_size import ONE_GROUP

logger = logging.getLogger(__name__)

_INSTEAD = {
    "FSDP1": (
        'Use FSDP2: set "version": 2 in Trainer\'s fsdp_config, or fsdp_version: 2 for Accelerate and axolotl. Replace the '
        "sharding strategy by reshard_after_forward, which is true for FULL_SHARD and HYBRID_SHARD, and false for "
        "SHARD_GRAD_OP. Remove backward_prefetch, forward_prefetch, limit_all_gathers, sync_module_states and use_orig_params"
    ),
    "parallelism_config": "Use DDP or FSDP2, or train with TorchTitan for tensor and context parallelism",
    "split_batches": "Turn it off, and divide the batch size by the number of ranks in all groups",
    "SyncBatchNorm": f"It would cover only one group. Use BatchNorm or GroupNorm, or {ONE_GROUP}",
}
"""The way forward for settings that several frameworks have."""


def check_version(package: str) -> None:
    """Raise SettingsError if ``package`` is older than the tested releases, and log a warning if it is newer."""
    version = importlib.metadata.version(package)
    if Version(version).release[:2] < OLDEST.get(package, TESTED[package]):
        raise SettingsError(f"{package} {version} is not supported: install {requirement(package)}")
    warn_if_untested(package)


def warn_if_untested(package: str) -> None:
    """Log a warning if ``package`` is older or newer than the tested releases."""
    version = importlib.metadata.version(package)
    newest = TESTED[package]
    release = Version(version).release[:2]
    oldest = OLDEST.get(package, newest)
    if not oldest <= release <= newest:
        relation, limit = ("newer", newest) if release > newest else ("older", oldest)
        logger.warning(
            "%s %s is %s than %d.%d, which torchft_plus was tested with. If training fails, install %s",
            *(package, version, relation, *limit, requirement(package)),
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
