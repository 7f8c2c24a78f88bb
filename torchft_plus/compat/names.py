"""The names that ``torchft_plus`` and ``torchft_plus.manager`` export, and the modules that define them.

They are loaded on first use, so that reading a run file or running a command does not import torch.
"""

from __future__ import annotations

import importlib
from typing import Any

MODULES = {
    "checkpointing": "HTTPTransport PGTransport",
    "coordination": "LighthouseClient LighthouseServer",
    "data": "DistributedSampler",
    "ddp": "DistributedDataParallel",
    "futures": "",
    "local_sgd": "DiLoCo LocalSGD",
    "manager": "Manager TIMEOUT_SEC_ENV WorldSizeMode",
    "optim": "Optimizer",
    "otel": "setup_logger",
    "parameter_server": "",
    "process_group": "ErrorSwallowingProcessGroupWrapper FakeProcessGroupWrapper ManagedProcessGroup ProcessGroup"
    " ProcessGroupBabyNCCL ProcessGroupBabyXCCL ProcessGroupDummy ProcessGroupGloo ProcessGroupNCCL ProcessGroupXCCL",
    "work": "",
}
"""The public modules that torchft has too, each with those of its names that the top package also exports."""

HOMES = {
    **{
        name: f"scripting.torchft_api.{module}" for module, names in MODULES.items() for name in names.split()
    },
    "CommittedDataLoader": "scripting.loaders",
    "CommittedStream": "scripting.loaders",
    "CommunicatorError": "core.communicators.errors",
    "ConfigError": "core.config",
    "ConstantBatch": "core.data.constant_batch",
    "DataLoopError": "scripting.loaders.epoch_loader",
    "EpochDataLoader": "scripting.loaders",
    "GracefulExit": "scripting.torchft_api.manager",
    "Left": "core.manager.training.outcome",
    "ManagerError": "core.manager.training.outcome",
    "RegistrationError": "core.manager.training.outcome",
    "SettingsError": "core.manager.settings",
    "StateError": "core.state.errors",
    "UnsupportedLoopError": "core.manager.training.outcome",
    "UnsupportedStateError": "core.state.errors",
    "Verdict": "core.launch.verdict",
    "WeightMismatchError": "core.weights",
    "WeightReader": "core.weights",
    "prepare": "scripting.torchft_api.preparation",
    "run_job": "tools.commands.run_job",
}
"""The module below ``torchft_plus`` that provides each name."""


def look_up(package: str, name: str) -> Any:
    """Implement ``__getattr__`` for ``torchft_plus`` or ``torchft_plus.manager``.

    Raises:
        AttributeError: ``package`` does not export ``name``.
    """
    module = package.partition(".")[2]
    if not module and name in MODULES:
        return importlib.import_module(f"{package}.{name}")
    if name not in (MODULES[module].split() if module else HOMES):
        raise AttributeError(f"module {package!r} has no attribute {name!r}")
    return getattr(importlib.import_module(f"torchft_plus.{HOMES[name]}"), name)
