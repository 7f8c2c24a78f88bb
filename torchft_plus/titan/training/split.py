"""How the global batch is split among virtual groups. No I/O."""

from __future__ import annotations

import math
from dataclasses import dataclass

from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.batch import BatchOptions
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.training.data import VirtualGroup

_DEFAULT_LOCAL_BATCH_SIZE = 8
UNNORMALIZED_PIPELINE = (
    "a constant batch needs gradients that are normalized by token count, and the pipeline of torchtitan 0.2 does not"
    ' normalize them: use a newer torchtitan, or set fault_tolerance.batch to "wait" or "elastic".'
)
WHOLE_BATCH_REMEDY = (
    "so the model differs from the stock job's even without a failure. Use the default batch and a loss that needs"
    " only the step's token counts, such as MicrobatchWiseLoadBalanceLoss, or train with one group"
)
"""What follows ``TrainerPort.loss_difference`` in a message."""
LATE_COUNTS_REMEDY = (
    "because the groups exchange token counts only if the first step of a launch needs them. Launch the run again, and"
    " it continues with the stock job's loss"
)


@dataclass(frozen=True, slots=True)
class Split:
    """A step takes ``accumulation`` micro-batches from each of ``virtual_groups``."""

    virtual_groups: int
    accumulation: int

    def own(self, replica_index: int) -> VirtualGroup:
        """Return the virtual group of a trainer's own dataloader. A further group, such as a spare, repeats an earlier one's."""
        return VirtualGroup(replica_index % self.virtual_groups, self.virtual_groups)


def may_wait(plugin: TitanConfig) -> bool:
    """Return whether "wait" may replace a constant batch, because no key depends on that batch."""
    table = plugin.fault_tolerance
    is_scalable = plugin.batch_groups < plugin.group_size
    return not (table.batching.needs_constant or table.exact_sums or is_scalable)


def is_computed_in_parts(plugin: TitanConfig) -> bool:
    """Return True if the configuration shows that the parts of a step are computed independently of each other."""
    if not plugin.is_constant:
        return plugin.batch_groups > 1
    if plugin.group_size == 1 and may_wait(plugin):
        return False
    training = plugin.tables.get("training", {})
    if training.get("global_batch_size", -1) <= 0:
        return (plugin.fault_tolerance.batching.virtual_groups or plugin.group_size) > 1
    parallelism = plugin.tables.get("parallelism", {})
    kinds = ("context", "tensor", "pipeline")
    ranks_of_a_batch = math.prod(max(1, parallelism.get(f"{kind}_parallel_degree", 1)) for kind in kinds)
    if not (data_ranks := plugin.group_ranks // ranks_of_a_batch):
        return False
    split = expected_split(plugin, data_ranks)
    return split.virtual_groups * split.accumulation > 1


def expected_split(plugin: TitanConfig, data_ranks: int) -> Split:
    """Return the split that the configuration describes, for groups with ``data_ranks`` data-parallel ranks.

    The dataloader is built before a checkpoint or another group can give the run's own. If that differs, further
    dataloaders replace it.
    """
    options = plugin.fault_tolerance.batching
    training = plugin.tables.get("training", {})
    global_size = training.get("global_batch_size", -1)
    micro_batch_size = max(1, training.get("local_batch_size", _DEFAULT_LOCAL_BATCH_SIZE)) * data_ranks
    micro_batches = max(1, global_size // micro_batch_size)
    if not plugin.is_constant:  # The size is then that of one group.
        return Split(plugin.group_size, micro_batches)
    if options.virtual_groups:
        return Split(options.virtual_groups, max(1, micro_batches // options.virtual_groups))
    if global_size > 0:
        virtual_groups = virtual_groups_of_new_run(options, micro_batches, plugin.batch_groups)
    else:
        micro_batches = plugin.group_size
        virtual_groups = virtual_groups_of_new_run(options, micro_batches, micro_batches)
    return Split(virtual_groups, micro_batches // virtual_groups)


def virtual_groups_of_new_run(options: BatchOptions, micro_batches: int, groups: int) -> int:
    """Return the number of virtual groups for a run that starts with ``groups`` groups, and has ``micro_batches`` in a step.

    Raises:
        ConfigError: ``virtual_groups`` does not divide the step.
    """
    if options.virtual_groups and micro_batches % options.virtual_groups:
        raise ConfigError(
            f"fault_tolerance.virtual_groups is {options.virtual_groups}, but the global batch has {micro_batches}"
            " micro-batches: choose a divisor of that, or change the global batch size."
        )
    virtual_groups = options.virtual_groups or options.active_groups or groups
    if micro_batches % virtual_groups:
        return micro_batches
    # The micro-batch that a short step lacks can wait for the next step only if it has a virtual group of its own.
    may_be_short = options.on_death != "recompute" or options.max_micro_batches
    if may_be_short and not options.virtual_groups:
        return micro_batches
    return virtual_groups
