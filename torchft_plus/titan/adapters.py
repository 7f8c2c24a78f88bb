"""One adapter for each supported torchtitan, behind one interface."""

from __future__ import annotations

import importlib
from dataclasses import replace
from typing import Any, Protocol, cast

from torchft_plus.config.strict_table import ConfigError
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.unused_keys import drop_unused

ADAPTERS = {(0, 2): "torchft_plus.titan.v02.trainer", (0, 3): "torchft_plus.titan.v03.trainer"}


class Adapter(Protocol):
    """The interface of a module listed in ``ADAPTERS``."""

    def settings(self, config: TitanConfig) -> Any:
        """Build torchtitan's own config object.

        Raises:
            ConfigError: torchtitan rejects a value or has no equivalent setting.
        """
        ...

    def train(self, config: TitanConfig, settings: Any) -> None:
        """Train with torchtitan's own entry point."""
        ...


def load_adapter(torchtitan: tuple[int, int]) -> Adapter:
    """Patch torchtitan for this machine, and import its adapter.

    Args:
        torchtitan: The (major, minor) version, as ``versions.check`` returns it.
    """
    from torchft_plus.titan import cpu  # imports torch; configuration errors should be reported first

    cpu.prepare(torchtitan)
    return cast(Adapter, importlib.import_module(ADAPTERS[torchtitan]))


def complete(config: TitanConfig, torchtitan: tuple[int, int]) -> TitanConfig:
    """Return ``config`` as this version of torchtitan will run it.

    A config function is called, which imports torchtitan. Otherwise the keys that have no effect are dropped.

    Raises:
        ConfigError: the function or its result is refused.
    """
    if not config.function:
        tables, warnings = drop_unused(config.tables, torchtitan, config.fault_tolerance.enable)
        return replace(config, tables=tables, warnings=(*config.warnings, *warnings))
    if torchtitan < (0, 3):
        raise ConfigError(
            f"{config.function} is a config function, and those came with torchtitan 0.3: install that, or describe the"
            " run by tables."
        )
    load_adapter(torchtitan)
    from torchft_plus.titan.v03.function import call  # torchtitan can be imported only now.

    return call(config)
