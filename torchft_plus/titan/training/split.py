"""How the global batch is split among virtual groups. No I/O."""

from __future__ import annotations

from dataclasses import dataclass

from torchft_plus.core.config import ConfigError
from torchft_plus.core.config.batch import BatchOptions
from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.training.data import VirtualGroup

_DEFAULT_LOCAL_BATCH_SIZE = 8


@dataclass(frozen=True, slots=True)
class Split:
    """A step takes ``accumulation`` micro-batches from each of ``virtual_groups``."""

    virtual_groups: int
    accumulation: int

    def own(self, replica_index: int) -> VirtualGroup:
        """Return the virtual group of a trainer's own dataloader. A further group, such as a spare, repeats an earlier one's."""
        return VirtualGroup(replica_index % self.virtual_groups, self.virtual_groups)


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
