"""Decides which virtual group's data each group reads in a run that can be scaled. Pure.

There are as many virtual groups as the run can have groups. Each group commits a *claim* with its step: the step's number and
the virtual group that it read. The assignment depends only on committed values, and is different for every possible group.
So no two groups read the same samples, whichever of them are running.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

_PATIENCE_STEPS = 4


class Claim(NamedTuple):
    """The last committed step to which a group contributed, and the virtual group that it read."""

    step: int
    virtual_group: int


class ReadProgress(NamedTuple):
    """How far a virtual group has been read."""

    is_over: bool
    epoch: int
    is_within_epoch: bool


def virtual_group_of(
    group: int, virtual_groups: Sequence[ReadProgress], claims: Mapping[int, Claim], step: int
) -> int:
    """Return the virtual group that ``group`` reads after the committed ``step``.

    A group that contributed to that step keeps its virtual group until the end of its epoch. Then it takes the free one
    that is furthest behind. The other groups, which may be down, choose last.
    """
    active = {claimant: claim.virtual_group for claimant, claim in claims.items() if claim.step == step}
    kept = {
        claimant: virtual_group
        for claimant, virtual_group in active.items()
        if virtual_groups[virtual_group].is_within_epoch
    }
    if group in kept:
        return kept[group]
    # If no group reads, the remaining data is dealt to groups that are down. Rotate it until it reaches one that runs.
    rotation = (step - max((claim.step for claim in claims.values()), default=step)) // _PATIENCE_STEPS
    choosers = sorted(
        (index for index in range(len(virtual_groups)) if index not in kept),
        key=lambda index: (index not in active, (index - rotation) % len(virtual_groups)),
    )
    taken = set(kept.values())
    free = dict.fromkeys(
        sorted(
            (index for index in range(len(virtual_groups)) if index not in taken),
            key=lambda index: virtual_groups[index][:2],
        )
    )
    for chooser in choosers:
        best = next(iter(free))
        usual = claims[chooser].virtual_group if chooser in claims else chooser
        choice = usual if usual in free and virtual_groups[usual][:2] == virtual_groups[best][:2] else best
        if chooser == group:
            return choice
        del free[choice]
    raise ValueError(f"group {group} is not one of {len(virtual_groups)}")
