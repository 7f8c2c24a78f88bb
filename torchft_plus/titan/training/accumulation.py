"""Gives a trainer the ``gradient_accumulation_steps`` that a rank of the stock job has. No I/O.

With a constant batch, the trainer's config has the whole job's batch, but torchtitan divides it among one group's ranks only.
"""

from __future__ import annotations

from torchft_plus.titan.config import TitanConfig
from torchft_plus.titan.training.split import virtual_groups_of_new_run

ATTRIBUTE = "gradient_accumulation_steps"


class Accumulation:
    """Follows the assignments to a trainer's ``gradient_accumulation_steps``."""

    def __init__(self, plugin: TitanConfig) -> None:
        self._plugin = plugin
        self.is_building = False
        """True from the creation of the process groups until the trainer is built."""
        self.configured = 0
        """What torchtitan has computed from the config. With a constant batch, that is for all virtual groups together."""
        self.is_chosen = False
        """Whether the trainer has assigned a number of its own, which then holds for any number of virtual groups."""
        self.was_read_early = False
        """Whether a user's constructor has read the number, before a checkpoint or another group could correct it."""

    def assigned(self, steps: int) -> int:
        """Return the value that the attribute gets when ``steps`` is assigned to it."""
        if self.is_building and not self.configured:
            self.configured = steps
            return self._share_of(steps)
        self.is_chosen = self.configured > 0
        return steps

    def _share_of(self, micro_batches: int) -> int:
        plugin = self._plugin
        if not plugin.is_constant or micro_batches == 1:
            return micro_batches
        options = plugin.fault_tolerance.batching
        return micro_batches // virtual_groups_of_new_run(options, micro_batches, plugin.batch_groups)
