"""Refuses the CUDA graphs and the losses of torchtitan 0.4 and later that cannot work with fault tolerance."""

from __future__ import annotations

from typing import Any

from lighthouse.common import policy
from lighthouse.common.reservations import Code
from torchft_plus.core.config import ConfigError
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.training.split import WHOLE_BATCH_REMEDY, is_computed_in_parts
from torchft_plus.titan.v04.batch_losses import BatchLosses
from torchft_plus.titan.v04.installed import TITAN

NO_GRAPHS = "training.disable_cuda_graphs"
FURTHER_GRAPHS = ("optim.enable_cuda_graph", "training.cuda_graph_per_microbatch_group")


def refuse_batch_losses(plugin: TitanConfig, made: Any) -> None:
    """Refuse a loss that is known to differ from the stock job's. The steps find those that depend on the data."""
    table = plugin.fault_tolerance
    # An override may still replace the loss, and windows have no global batch.
    if made.override.imports or made.create_seed_checkpoint or table.windows.semi_sync_method:
        return
    losses = BatchLosses(made.model, made.dataloader)
    if losses.needs_only_counts and table.batch_mode != "elastic":
        return
    difference = losses.in_every_step
    if difference and is_computed_in_parts(plugin) and Code.LOSS_NEEDS_WHOLE_BATCH not in table.accepted():
        raise ConfigError(policy.refusal(Code.LOSS_NEEDS_WHOLE_BATCH, f"{difference}, {WHOLE_BATCH_REMEDY}"))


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
