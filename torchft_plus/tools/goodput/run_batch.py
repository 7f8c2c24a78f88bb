"""Reads from a run file how its groups share a step."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from torchft_plus.core.config import TITAN, RunFile
from torchft_plus.core.config.front_ends import TORCHTITAN
from torchft_plus.tools.goodput.sharing import Sharing

if TYPE_CHECKING:
    from torchft_plus.titan.config import TitanConfig


@dataclass(frozen=True, slots=True)
class RunBatch:
    """What a run file says about the batch."""

    sharing: Sharing
    assumption: str = ""
    """A sentence about what the file leaves open. Empty if it decides everything."""
    sequences: int | None = None
    """The most parts into which TorchTitan's micro-batch can be split. None for a script."""
    names_groups: bool = False
    """Whether the file sets ``group_size``, with which a remedy must agree."""


def batch_of(run: RunFile, config: TitanConfig | None = None) -> RunBatch | None:
    """Return the batch of ``run``, or None without fault tolerance. Raises ConfigError.

    A TorchTitan recipe is called, unless ``config`` has its result.
    """
    table = run.fault_tolerance
    if not (table.enable or run.launch.command):
        return None
    options = table.batching
    groups = run.launch.replicas if run.has_launch else table.group_size or 1
    num_microbatches = options.virtual_groups or table.group_size or groups
    runs_titan = run.launch.front_end is TORCHTITAN or TITAN in run.launch.command
    batch = table.batch_mode
    assumption = ""
    sequences = None
    if batch == "constant" and runs_titan:
        # Imported here: other trainers need no torchtitan.
        from torchft_plus.titan.check import config_of, micro_batches_of

        in_global_batch, sequences = micro_batches_of(run, config or config_of(run))
        num_microbatches = in_global_batch or num_microbatches
        if in_global_batch is None:
            assumption = f"This assumes {num_microbatches} micro-batches, since the file does not give a group's ranks."
    elif batch == "constant":
        assumption = (
            f"This assumes that the script uses a constant batch of {num_microbatches} virtual groups, "
            "without split_turns."
        )
        if options.batch is None:
            assumption += " If its loop does not allow a constant batch, the others wait for an absent group."
    sharing = Sharing(
        groups=groups,
        batch=batch,
        num_microbatches=num_microbatches if batch == "constant" else groups,
        spares=groups - min(groups, options.active_groups or groups, num_microbatches),
        max_micro_batches=options.max_micro_batches,
        min_groups=max(table.min_replica_size, run.lighthouse.min_replicas or 1),
    )
    return RunBatch(sharing, assumption, sequences, names_groups=bool(table.group_size))
