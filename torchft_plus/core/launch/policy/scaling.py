"""Chooses the groups to add and to remove when an operator scales a run. Pure."""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from lighthouse.history.units import count_of
from torchft_plus.core.launch.policy.groups import Phase, SupervisedGroup
from torchft_plus.core.launch.policy.incarnation import Departure


class Change(NamedTuple):
    """The groups that a scale order affects. At least one of the lists is empty."""

    added: list[SupervisedGroup]
    removed: list[SupervisedGroup]


def keeps_training(group: SupervisedGroup, out_of_sync: Collection[str]) -> bool:
    """Return whether the run can rely on the group for its state and its next steps."""
    return (
        group.trains
        and not group.incarnation.departs(Departure.DRAINED)
        and group.replica_id not in out_of_sync
    )


def choose(groups: Collection[SupervisedGroup], count: int, out_of_sync: Collection[str]) -> Change:
    """Return the change after which ``count`` groups run.

    Groups that are not training are removed first, and then those with the highest numbers. Groups that are still leaving
    are added first, since they have hosts, and drained or abandoned ones last.
    """
    live = sorted(
        (group for group in groups if group.is_live), key=lambda group: not keeps_training(group, out_of_sync)
    )
    others = sorted(
        (group for group in groups if not group.is_live),
        key=lambda group: (group.is_wanted, group.phase is Phase.IDLE),
    )
    return Change(others[: max(0, count - len(live))], live[count:])


def names_of(groups: Collection[SupervisedGroup]) -> str:
    """Return the groups' names for a message, or their number if there are many."""
    return (
        count_of(len(groups), "group") if len(groups) > 8 else ", ".join(group.replica_id for group in groups)
    )
