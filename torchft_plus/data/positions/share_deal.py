"""Decides which share of the data each group reads in a run that can be scaled. Pure.

There are as many shares as the run can have groups. Each group commits a *claim* with its step: the step's number and
the share that it read. The deal depends only on committed values and gives every possible group a different share, so
no two groups read the same samples, whichever of them are running.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

_PATIENCE_STEPS = 4


class Claim(NamedTuple):
    """The last committed step to which a group contributed, and the share that it read."""

    step: int
    share: int


class ShareState(NamedTuple):
    """How far a share has been read."""

    is_over: bool
    epoch: int
    is_within_epoch: bool


def share_of(group: int, shares: Sequence[ShareState], claims: Mapping[int, Claim], step: int) -> int:
    """Return the share that ``group`` reads after the committed ``step``.

    A group that contributed to that step keeps its share until the share's epoch ends. Then it takes the free share
    that is furthest behind. The other groups, which may be down, choose last.
    """
    active = {claimant: claim.share for claimant, claim in claims.items() if claim.step == step}
    kept = {claimant: share for claimant, share in active.items() if shares[share].is_within_epoch}
    if group in kept:
        return kept[group]
    # If no group reads, the remaining data is dealt to groups that are down. Rotate it until it reaches one that runs.
    turn = (step - max((claim.step for claim in claims.values()), default=step)) // _PATIENCE_STEPS
    choosers = sorted(
        (index for index in range(len(shares)) if index not in kept),
        key=lambda index: (index not in active, (index - turn) % len(shares)),
    )
    taken = set(kept.values())
    free = dict.fromkeys(
        sorted(
            (index for index in range(len(shares)) if index not in taken), key=lambda index: shares[index][:2]
        )
    )
    for chooser in choosers:
        best, usual = next(iter(free)), claims[chooser].share if chooser in claims else chooser
        choice = usual if usual in free and shares[usual][:2] == shares[best][:2] else best
        if chooser == group:
            return choice
        del free[choice]
    raise ValueError(f"group {group} is not one of {len(shares)}")
