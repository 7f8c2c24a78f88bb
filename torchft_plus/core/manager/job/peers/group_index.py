"""Finds the index of this group among the groups that share the data."""

from __future__ import annotations

import os
import re

from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.start.other_groups import ONLY_GROUP

GROUPS_ENV = "NUM_REPLICA_GROUPS"
"""Set by ``torchft-plus run``, and read by torchft's scripts."""


def refuse_split_if_alone(groups: int, replica_id: str) -> None:
    """Raise SettingsError if a script that runs alone splits its data for several ``groups``."""
    if replica_id == ONLY_GROUP and groups > 1:
        raise SettingsError(
            f"the script splits its data for {groups} groups, but runs alone because it has no Lighthouse address: start"
            f" it with `torchft-plus run --replicas {groups}`, or split the data for one group"
        )


def group_in_run(group: int | None, groups: int | None, replica_id: str) -> tuple[int, int]:
    """Return the index of this group, and the number of groups in the run, including those that are down.

    Args:
        group: index of this group. Default: the number at the end of ``replica_id``.
        groups: number of groups. Default: ``NUM_REPLICA_GROUPS``.
        replica_id: the Manager's replica id.

    Raises:
        ValueError: either number cannot be determined, or the index is out of range.
    """
    if replica_id == ONLY_GROUP:
        groups = groups or 1
        refuse_split_if_alone(groups, replica_id)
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
