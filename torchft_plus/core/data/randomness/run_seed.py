"""The script's seed, as one number that all groups share.

Processes may have different seeds, and one that the script does not seed has another after each restart. So the seed of
rank 0 is taken once, when the run begins, and stored in the run record. It is then part of the state from which the groups
start, and of every checkpoint. A run whose checkpoint has none keeps the random numbers that it began with.

If the groups have different seeds, all take the state and the seed of group 0. If that group misses the first quorum, the
run has another group's seed.
"""

from __future__ import annotations

import torch

from torchft_plus.core.data.randomness.seeding import seed_of
from torchft_plus.core.manager.job.run_record import RunField
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager


def script_seed() -> int:
    """Return a number for the seed of this process. It is small enough for any reader of JSON."""
    return seed_of(torch.initial_seed()) % 2**52


def propose_seed(manager: Manager, has_positions: bool, field: RunField) -> None:
    """Make this group's seed that of a run which begins here. Call on all ranks, just before the first step.

    If the groups propose different seeds, their initial states differ, and all take the state of the first.
    """
    seed = job_of(manager).group.exchange(script_seed())[0]
    if not (has_positions or manager.current_step()):
        job_of(manager).record.set(field, seed)
