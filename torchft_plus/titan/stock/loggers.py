"""Replaces torchtitan's TensorBoard and Weights & Biases loggers by ones that all groups share."""

from __future__ import annotations

import importlib
import re
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.metrics.shared_logger import SharedLogger
from torchft_plus.titan.metrics.tensorboard_sink import TensorBoardSink
from torchft_plus.titan.metrics.wandb_sink import WandbSink


@contextmanager
def building_shared_loggers(
    module: str, plugin: TitanConfig, shared_loggers: list[SharedLogger]
) -> Generator[None]:
    """Within the block, make torchtitan build a ``SharedLogger`` instead of each logger, and append it to ``shared_loggers``.

    torchtitan's loggers cannot be wrapped afterwards, because each has started its own run by then.

    Args:
        module: The name of the torchtitan module that defines the loggers.
        plugin: The validated configuration.
        shared_loggers: Receives the loggers.
    """
    tensorboard, wandb = curve_builders(plugin, shared_loggers)
    with replaced(importlib.import_module(module), TensorBoardLogger=tensorboard, WandBLogger=wandb):
        yield


def curve_builders(
    plugin: TitanConfig, shared_loggers: list[SharedLogger]
) -> tuple[Callable[..., SharedLogger], Callable[..., SharedLogger]]:
    """Return replacements for the constructors of the TensorBoard logger and the W&B logger. Both append to ``shared_loggers``."""

    def tensorboard(log_dir: str, tag: str | None = None, config_dict: Any = None) -> SharedLogger:
        shared_loggers.append(SharedLogger(TensorBoardSink(*_shared_folder(log_dir, plugin)), tag))
        return shared_loggers[-1]

    def wandb(log_dir: str, config_dict: Any = None, tag: str | None = None) -> SharedLogger:
        # torchtitan 0.2 passes its JobConfig.
        config = config_dict.to_dict() if hasattr(config_dict, "to_dict") else config_dict
        folder, rank = _shared_folder(log_dir, plugin)
        shared_loggers.append(SharedLogger(WandbSink(folder, config, rank), tag))
        return shared_loggers[-1]

    return tensorboard, wandb


def _shared_folder(log_dir: str, plugin: TitanConfig) -> tuple[str, str]:
    """Return torchtitan's folder without the group name and timestamp, and its rank suffix ("rank_3") if all ranks write."""
    match = re.fullmatch(r"(.*/)\d{8}-\d{4}(?:/replica_[^/]+)?(?:/(rank_\d+))?", log_dir)
    folder, rank = (match[1], match[2] or "") if match else (f"{log_dir}/", "")
    if plugin.group_size > 1:
        folder = "/".join(folder.rsplit(f"/{plugin.replica_name}/", 1))
    return folder, rank
