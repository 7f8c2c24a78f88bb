"""Refuses the CUDA graphs of torchtitan 0.4 and later that cannot work with fault tolerance."""

from __future__ import annotations

from typing import Any

from torchft_plus.core.config import ConfigError
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.v04.installed import TITAN

NO_GRAPHS = "training.disable_cuda_graphs"
FURTHER_GRAPHS = ("optim.enable_cuda_graph", "training.cuda_graph_per_microbatch_group")


def refuse_cuda_graphs(plugin: TitanConfig, made: Any) -> None:
    """Allow the graph of a whole forward and backward in windows, which have no gradient hooks and set weights in place."""
    if TITAN.value_of(made, NO_GRAPHS):
        return
    if plugin.fault_tolerance.windows.semi_sync_method is None:
        raise ConfigError(
            f"{TITAN.key_for(NO_GRAPHS)} is false, but gradient hooks do not run in a CUDA graph replay: remove"
            " the setting, or use DiLoCo."
        )
    for key in FURTHER_GRAPHS:
        if TITAN.value_of(made, key):
            raise ConfigError(
                f"{TITAN.key_for(key)} is true, but that graph keeps gradients or optimizer state that a recovery"
                " frees: remove the setting."
            )
