"""Replaces torchtitan's TensorBoard and Weights & Biases loggers by ones that all groups share."""

from __future__ import annotations

import importlib
import re
from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

from torchft_plus.core.process.patching import replaced
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.metrics.curve import Curve
from torchft_plus.titan.metrics.tensorboard_sink import TensorBoardSink
from torchft_plus.titan.metrics.wandb_sink import WandbSink


@contextmanager
def curves_for_loggers(module: str, plugin: TitanConfig, curves: list[Curve]) -> Generator[None]:
    """Within the block, make torchtitan build a ``Curve`` instead of each logger, and append it to ``curves``.

    torchtitan's loggers cannot be wrapped afterwards, because each has started its own run by then.

    Args:
        module: The name of the torchtitan module that defines the loggers.
        plugin: The validated configuration.
        curves: Receives the curves.
    """
    tensorboard, wandb = curve_builders(plugin, curves)
    with replaced(importlib.import_module(module), TensorBoardLogger=tensorboard, WandBLogger=wandb):
        yield


def curve_builders(
    plugin: TitanConfig, curves: list[Curve]
) -> tuple[Callable[..., Curve], Callable[..., Curve]]:
    """Return replacements for the constructors of the TensorBoard logger and the W&B logger. Both append to ``curves``."""

    def tensorboard(log_dir: str, tag: str | None = None, config_dict: Any = None) -> Curve:
        curves.append(Curve(TensorBoardSink(*_shared_folder(log_dir, plugin)), tag))
        return curves[-1]

    def wandb(log_dir: str, config_dict: Any = None, tag: str | None = None) -> Curve:
        # torchtitan 0.2 passes its JobConfig.
        config = config_dict.to_dict() if hasattr(config_dict, "to_dict") else config_dict
        folder, rank = _shared_folder(log_dir, plugin)
        curves.append(Curve(WandbSink(folder, config, rank), tag))
        return curves[-1]

    return tensorboard, wandb


def _shared_folder(log_dir: str, plugin: TitanConfig) -> tuple[str, str]:
    """Return torchtitan's folder without the group name and timestamp, and its rank suffix ("rank_3") if all ranks write."""
    match = re.fullmatch(r"(.*/)\d{8}-\d{4}(?:/replica_[^/]+)?(?:/(rank_\d+))?", log_dir)
    folder, rank = (match[1], match[2] or "") if match else (f"{log_dir}/", "")
    if plugin.group_size > 1:
        folder = "/".join(folder.rsplit(f"/{plugin.replica_name}/", 1))
    return folder, rank
