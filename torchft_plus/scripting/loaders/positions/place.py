"""Finds this process's rank within its group, and reports how a loader splits the data."""

from __future__ import annotations

import os
import re

import torch.distributed as dist

from lighthouse.common.events import EventLog
from torchft_plus.core.config.batch import resolve_batch
from torchft_plus.core.manager.job.peers.group_index import GROUPS_ENV
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import RegistrationError
from torchft_plus.core.process.scaling import STARTING_GROUPS_VARIABLE, starting_groups


def rank_in_group(rank: int | None, ranks: int | None) -> tuple[int, int]:
    """Return this process's rank within its group, and the group's size.

    An argument that is None is taken from the default process group. Without one, it is taken from ``RANK`` or
    ``WORLD_SIZE`` (set by torchrun and ``torchft-plus run``), which default to a group of one rank.

    Raises:
        ValueError: the rank is out of range.
    """
    made = dist.is_available() and dist.is_initialized()
    if ranks is None:
        ranks = dist.get_world_size() if made else int(os.environ.get("WORLD_SIZE", "1"))
    if rank is None:
        rank = dist.get_rank() if made else int(os.environ.get("RANK", "0"))
    if not 0 <= rank < ranks:
        raise ValueError(f"rank is {rank}, but a group has {ranks} ranks, numbered from 0")
    return rank, ranks


def declare_fixed_split(events: EventLog, loader: str, groups: int, advice: str, waits: bool = False) -> None:
    """Make the launcher refuse to scale the run, because ``loader`` needs all of its ``groups`` groups.

    With ``waits``, no step is taken without all of them, so the launcher ends the run if it gives one up.

    Raises:
        RegistrationError: the run starts with fewer groups, so that part of the data would never be read.
    """
    problem = f"{loader} splits the data for exactly {groups} groups"
    if (starting := starting_groups()) is not None and starting < groups:
        raise RegistrationError(
            f"{problem}, but the run starts with {starting}: remove launch.max_replicas, or read the data with"
            " loader.steps() and a constant batch, or with CommittedDataLoader"
        )
    if os.environ.get("TORCHFT_PLUS_LAUNCHED"):
        events.emit("fixed_split", reason=f"{problem}: {advice}", needed_groups=groups if waits else 0)


def home_group(manager: Manager, virtual_groups: int) -> int:
    """Return the virtual group whose batches this group computes while nothing has failed. A spare shares another's."""
    index = re.search(r"\d*$", manager.replica_id())
    assert index is not None
    group = int(index[0] or 0)
    starting = os.environ.get(STARTING_GROUPS_VARIABLE) or os.environ.get(GROUPS_ENV, "")
    if starting.isdecimal() and group < int(starting) < virtual_groups:
        each, rest = divmod(virtual_groups, int(starting))
        # The first of the consecutive micro-batches that the group begins with.
        return group * each + min(group, rest)
    return group % virtual_groups


def home_rank(manager: Manager) -> tuple[int, int]:
    """Return this process's virtual rank and their number, as far as they are known before a checkpoint is loaded."""
    size = manager.ranks.size
    groups = resolve_batch({}, os.environ, "constant").virtual_groups or manager.data_world_size() // size
    return home_group(manager, groups) * size + manager.ranks.rank, groups * size
