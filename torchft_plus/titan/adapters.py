"""The adapters for the supported versions of torchtitan, behind one interface. 0.4 and later share one."""

from __future__ import annotations

import importlib
from collections.abc import Callable
from dataclasses import replace
from typing import Any, NamedTuple, Protocol, cast

from torchft_plus.core.config import ConfigError
from torchft_plus.titan import versions
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.unused_keys import drop_unused
from torchft_plus.titan.v04 import contract

ADAPTERS = {(0, minor): f"torchft_plus.titan.v0{min(minor, 4)}.trainer" for _, minor in versions.TORCH_RANGES}


class StockLoaders(NamedTuple):
    """The dataloaders of a stock job, without its trainer."""

    build: Callable[..., Any]
    """Takes ``dp_rank`` and ``dp_world_size``."""
    saver: Callable[[Any], Any]
    """See ``TrainerPort.loader_state``."""
    stock_state: Callable[[Any], dict[str, Any]]
    """Returns a loader's entry of a stock checkpoint."""


class Adapter(Protocol):
    """The interface of a module listed in ``ADAPTERS``."""

    def settings(self, config: TitanConfig) -> Any:
        """Build torchtitan's own config object.

        Raises:
            ConfigError: torchtitan rejects a value or has no equivalent setting.
        """
        ...

    def stock_loaders(self, settings: Any) -> StockLoaders:
        """Prepare to build dataloaders as the trainer of ``settings`` would."""
        ...

    def train(self, config: TitanConfig, settings: Any) -> None:
        """Train with torchtitan's own entry point."""
        ...


def load_adapter(torchtitan: tuple[int, int]) -> Adapter:
    """Patch torchtitan for this machine, and import its adapter.

    Args:
        torchtitan: The (major, minor) version, as ``versions.check`` returns it.

    Raises:
        ConfigError: The installed torchtitan is newer than any tested one, and lacks something that the adapter uses.
    """
    _prepare(torchtitan)
    return cast(Adapter, importlib.import_module(ADAPTERS[torchtitan]))


def _prepare(torchtitan: tuple[int, int]) -> None:
    from torchft_plus.titan import cpu  # imports torch; configuration errors should be reported first

    if untested := versions.untested_torchtitan():
        contract.verify(untested, prepare=lambda: cpu.prepare(torchtitan))
    cpu.prepare(torchtitan)


def complete(config: TitanConfig, torchtitan: tuple[int, int]) -> TitanConfig:
    """Return ``config`` as this version of torchtitan will run it.

    A config function is called, which imports torchtitan. Otherwise the keys that have no effect are dropped.

    Raises:
        ConfigError: The function cannot be called, or its result is invalid.
    """
    if not config.function:
        tables, warnings = drop_unused(config.tables, torchtitan, config.fault_tolerance.enable)
        return replace(config, tables=tables, warnings=(*config.warnings, *warnings))
    if torchtitan < (0, 3):
        raise ConfigError(
            f"{config.function} is a config function, which needs torchtitan 0.3 or newer: upgrade torchtitan, or"
            " describe the run with tables."
        )
    _prepare(torchtitan)
    return importlib.import_module(ADAPTERS[torchtitan].replace(".trainer", ".function")).call(config)
