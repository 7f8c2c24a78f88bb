"""Refuses the settings of torchtitan 0.4 and 0.5 that cannot work with fault tolerance."""

from __future__ import annotations

import importlib
from typing import Any

from torchft_plus.core.config.strict_table import ConfigError
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.v04.new_names import SINCE_0_5, installed_name, value_of

NO_GRAPHS = "training.disable_cuda_graphs"
FURTHER_GRAPHS = ("optim.enable_cuda_graph", "training.cuda_graph_per_microbatch_group")


def refuse_cuda_graphs(plugin: TitanConfig, made: Any) -> None:
    """Allow the graph of a whole forward and backward in windows, which have no gradient hooks and set weights in place."""
    if value_of(made, NO_GRAPHS):
        return
    if plugin.fault_tolerance.windows.semi_sync_method is None:
        raise ConfigError(
            f"{installed_name(NO_GRAPHS)} is false, but gradient hooks do not run in a CUDA graph replay: remove"
            " the setting, or use DiLoCo."
        )
    for key in FURTHER_GRAPHS:
        if value_of(made, key):
            raise ConfigError(
                f"{installed_name(key)} is true, but that graph keeps gradients or optimizer state that a recovery"
                " frees: remove the setting."
            )


def refuse_features_of_0_5(made: Any) -> None:
    """Raise ConfigError if torchtitan's config ``made`` moves micro-batches between ranks, or offloads Adam's moments."""
    if not SINCE_0_5:
        return
    balancer = importlib.import_module("torchtitan.components.data").GlobalBalancer
    if isinstance(getattr(made.dataloader, "balancer", None), balancer.Config):
        raise ConfigError(
            "dataloader.balancer is a GlobalBalancer, which exchanges micro-batches among all data-parallel ranks and"
            " cannot continue without one of them: use LocalBalancer."
        )
    for index, optimizer in enumerate(made.optim.optimizer.optimizers):
        if getattr(optimizer, "moment_cpu_offload_fraction", 0):
            raise ConfigError(
                f"optim.optimizer.optimizers.{index}.moment_cpu_offload_fraction is set, but a recovery may replace the"
                " pinned moments from which checkpoints are written: set it to 0."
            )
