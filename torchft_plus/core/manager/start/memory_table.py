"""Formats the memory overhead of fault tolerance on one rank for the log. docs/gpus.md explains the rows."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.reduce.reduction import AttachedReduction
from torchft_plus.core.state.model.manifest import PIECE_BYTES
from torchft_plus.core.state.model.registry import StateRegistry
from torchft_plus.core.state.model.staging import RECEIVE_BUFFERS

_BY_HAND = "device, within a step: two copies of the gradients passed to Manager.allreduce"
_SNAPSHOT = "host (device if it has headroom), as a donor: each of up to 2 versions; it grows with the optimizer's state"
_RECORD = "host (device if it has headroom), as a joiner: each recorded step, up to catch_up_max_mb = {:.0f}"


def memory_table(
    state: StateRegistry, reductions: Sequence[AttachedReduction], catch_up_max_bytes: int
) -> str:
    """Return a table with one line per use of memory, in MB and in bytes per parameter of this rank's shard."""
    reduced = [parameter for reduction in reductions for _, parameter in reduction.reduced_parameters()]
    stepped = [
        parameter
        for optimizer in state.optimizers()
        for group in optimizer.param_groups
        for parameter in group["params"]
    ]
    parameters = sum(local_part(parameter.detach()).numel() for parameter in reduced or stepped)
    rows: Counter[str] = Counter()
    if not reductions:
        rows[_BY_HAND] = 2 * state.gradient_bytes()
    for reduction in reductions:
        rows.update(reduction.memory_bytes())
    rows[_SNAPSHOT] = sum(entry.local.nbytes for _, entry in state.snapshot().entries)
    rows[_RECORD.format(catch_up_max_bytes / 1e6)] = state.gradient_bytes()
    lines = [
        f"{size / 1e6:10.1f} MB {size / max(1, parameters):6.2f} B/parameter  {use}"
        for use, size in rows.items()
        if size
    ]
    fixed = f"{RECEIVE_BUFFERS * PIECE_BYTES / 1e6:10.1f} MB {'':18}  host, with a GPU: each connection that carries state"
    return "\n".join(
        [f"memory for fault tolerance, with {parameters:,} parameters on this rank:", *lines, fixed]
    )
