"""Finds this process's group and rank, from arguments, torch's default process group or the environment."""

from __future__ import annotations

import os
import re

import torch.distributed as dist

from lighthouse.common.events import EventLog
from torchft_plus.manager.training.outcome import RegistrationError
from torchft_plus.process.scaling import starting_groups

GROUPS_ENV = "NUM_REPLICA_GROUPS"
"""Set by ``torchft-plus run``, and read by torchft's scripts."""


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


def group_in_run(group: int | None, groups: int | None, replica_id: str) -> tuple[int, int]:
    """Return the index of this group, and the number of groups in the run, including those that are down.

    Args:
        group: index of this group. Default: the number at the end of ``replica_id``.
        groups: number of groups. Default: ``NUM_REPLICA_GROUPS``.
        replica_id: the Manager's replica id.

    Raises:
        ValueError: either number cannot be determined, or the index is out of range.
    """
    if groups is None:
        text = os.environ.get(GROUPS_ENV, "")
        if not text.isdecimal() or int(text) < 1:
            raise ValueError(
                f"the number of replica groups that share the data is not known: pass groups=, or set {GROUPS_ENV} (it is {text!r};"
                " torchft-plus run sets it)"
            )
        groups = int(text)
    if group is None:
        number = re.search(r"\d+$", replica_id)
        if number is None:
            raise ValueError(
                f"the index of this group is not known, because replica_id {replica_id!r} does not end in"
                " a number: set REPLICA_ID to a name such as replica_0, or pass group="
            )
        group = int(number.group())
    if not 0 <= group < groups:
        raise ValueError(f"this is group {group}, but the data is split for {groups} groups, numbered from 0")
    return group, groups


def declare_fixed_split(events: EventLog, loader: str, groups: int, advice: str) -> None:
    """Make the launcher refuse to scale the run, because ``loader`` needs all of its ``groups`` groups.

    Raises:
        RegistrationError: the run starts with fewer groups, so that part of the data would never be read.
    """
    problem = f"{loader} splits the data for exactly {groups} groups"
    if (starting := starting_groups()) is not None and starting < groups:
        raise RegistrationError(
            f"{problem}, but the run starts with {starting}: remove launch.max_replicas, or read the data with"
            " CommittedDataLoader or ConstantBatch"
        )
    if os.environ.get("TORCHFT_PLUS_LAUNCHED"):
        events.emit("fixed_split", reason=f"{problem}: {advice}")
