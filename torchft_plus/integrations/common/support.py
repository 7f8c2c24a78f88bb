"""Checks that a framework's version and settings are supported."""

from __future__ import annotations

import importlib.metadata
import inspect
import logging
import sys
from collections.abc import Iterable, Mapping
from types import CodeType

from torchft_plus.config.stock_size import ONE_GROUP
from torchft_plus.manager.settings import SettingsError
from torchft_plus.titan.versions import numbers

logger = logging.getLogger(__name__)

TESTED = {
    "transformers": (5, 27),
    "accelerate": (1, 16),
    "lightning": (2, 6),
    "pytorch_lightning": (2, 6),
    "trl": (1, 20),
    "torchrl": (0, 15),
    "deepspeed": (0, 20),
}
"""The newest tested release of each package."""
OLDEST = {"transformers": (5, 6), "accelerate": (1, 11), "deepspeed": (0, 19)}
"""The oldest tested release, where that is another one."""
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
    if numbers(version)[:2] < OLDEST.get(package, TESTED[package]):
        raise SettingsError(f"{package} {version} is not supported: install {_tested(package)}")
    _warn_if_untested(package)


def check_hooks(
    package: str, framework: type, extension: type | None = None, uses: Iterable[str] = ()
) -> None:
    """Check that a class of any version of ``package`` has the methods that we need. Warn if the version is not tested.

    Args:
        package: the name of the distribution.
        framework: its class.
        extension: our subclass or mixin. A method of it that calls the inherited one is a hook. If the hook is private,
            the framework must also call it, or ours would never run.
        uses: further attributes that we read or replace.

    Raises:
        SettingsError: one is missing. The message names it, and the versions that have it.
    """
    source = inspect.getsource(sys.modules[framework.__module__])
    for name in (*(_overrides(extension) if extension else ()), *uses):
        if not hasattr(framework, name) or (name.startswith("_") and f"self.{name}" not in source):
            raise SettingsError(
                f"torchft_plus needs {framework.__name__}.{name}, which {package} {importlib.metadata.version(package)} "
                f"does not have or does not call: install {_tested(package)}"
            )
    _warn_if_untested(package)


def _overrides(extension: type) -> list[str]:
    """Return the methods that use ``super()`` and their own name."""
    ours = [kind for kind in extension.__mro__ if kind.__module__.startswith("torchft_plus.")]
    return [
        name
        for kind in ours
        for name, method in vars(kind).items()
        if inspect.isfunction(method)
        and not name.startswith("__")
        and {"super", name} <= _names(method.__code__)
    ]


def _names(code: CodeType) -> set[str]:
    return set(code.co_names).union(
        *(_names(constant) for constant in code.co_consts if isinstance(constant, CodeType))
    )


def _tested(package: str) -> str:
    """Return a requirement that selects the tested versions."""
    (major, minor), oldest = TESTED[package], OLDEST.get(package, TESTED[package])
    return f"{package}>={oldest[0]}.{oldest[1]},<{major}.{minor + 1}"


def _warn_if_untested(package: str) -> None:
    version, newest = importlib.metadata.version(package), TESTED[package]
    release, oldest = numbers(version)[:2], OLDEST.get(package, newest)
    if not oldest <= release <= newest:
        relation, limit = ("newer", newest) if release > newest else ("older", oldest)
        logger.warning(
            "%s %s is %s than %d.%d, which torchft_plus was tested with. If training fails, install %s",
            *(package, version, relation, *limit, _tested(package)),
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
