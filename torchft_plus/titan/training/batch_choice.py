"""Finds the trainers whose groups wait for each other by default, because a constant batch would give another model."""

from __future__ import annotations

from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.port import TrainerPort
from torchft_plus.titan.training.split import may_wait


def reason_to_wait(plugin: TitanConfig, port: TrainerPort, micro_batches: int, can_copy_loader: bool) -> str:
    """Return why "wait" replaces the constant batch of this configuration, or an empty string.

    With "wait", each group gives its own batches to the trainer's step, as a rank of the stock job does.

    Args:
        plugin: The validated configuration.
        port: The trainer.
        micro_batches: The number that the configuration gives a step of the whole job, if it sets the global batch.
        can_copy_loader: Whether the trainer's dataloader is one that its config has built.
    """
    is_divisible = not port.has_global_batch or micro_batches % plugin.group_size == 0
    if not (plugin.is_constant and may_wait(plugin) and is_divisible):
        return ""
    if not can_copy_loader:
        return "the trainer's dataloader is not the one that its config builds"
    if not port.normalizes_loss:
        return "the pipeline of torchtitan 0.2 does not normalize its loss"
    if port.overrides_backward:
        return "the engine has its own forward_backward, which no group could call for another"
    # A single group has nobody to wait for.
    if plugin.group_size == 1 and port.overrides_step:
        return "the trainer has its own train_step"
    if plugin.group_size == 1 and port.has_batch_loss and micro_batches > 1:
        return "the loss may need the whole batch"
    return ""


def waits_by_choice(context: Context) -> bool:
    """Return whether a single group has got "wait" by default, although a constant batch may follow its trainer."""
    port = context.port
    is_alone = context.plugin.is_constant and context.plugin.group_size == 1 and context.batch == "wait"
    has_stock_backward = port.wraps_backward or not port.overrides_backward
    return is_alone and context.loaders.is_from_config and port.normalizes_loss and has_stock_backward
