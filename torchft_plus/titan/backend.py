"""Chooses the backend between the groups of a TorchTitan job."""

from __future__ import annotations

from torchft_plus.core.communicators import backends
from torchft_plus.core.config import ConfigError
from torchft_plus.core.device.environment import torch_is_for_rocm
from torchft_plus.core.process.settings_error import SettingsError
from torchft_plus.titan.config import TitanConfig


def backend_for(config: TitanConfig, device_type: str) -> str:
    """Return the backend between groups that compute on this type of device. Raises ConfigError."""
    try:
        return backends.choose(
            config.fault_tolerance.process_group,
            ["cpu" if config.offloads else device_type],
            is_rocm=torch_is_for_rocm(),
            setting="fault_tolerance.process_group",
            fix="remove it",
        )
    except SettingsError as error:
        raise ConfigError(str(error)) from error
