"""Decides whether a quorum's communicator is derived from the previous one or initialized from scratch. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Literal

from torchft_plus.pb.peer_pb2 import NcclOffer


@dataclass(frozen=True, slots=True)
class BuildPlan:
    """How to build a communicator. Every member computes the same plan from the same offers."""

    way: Literal["init", "shrink", "grow"]
    name: str
    """Identifies the new communicator in the offers of the next build."""
    excluded: tuple[int, ...] = ()
    """The parent's ranks that a shrink excludes."""
    members_with_parent: int = 0
    """How many members, counted from rank 0, derive the new communicator from their previous one."""


def choose(offers: Sequence[NcclOffer]) -> BuildPlan:
    """Choose shrink if members only left, grow if members only joined, and init otherwise or if a library lacks the feature.

    NCCL keeps the order of old members and appends new ones. If the Lighthouse ordered them differently, the plan is init.

    Args:
        offers: One per member, in replica rank order.
    """
    first = offers[0]
    # The old ranks of the leading members that all come from the same communicator.
    kept = [
        offer.parent_rank for offer in takewhile(lambda offer: offer.parent == first.parent != "", offers)
    ]
    if kept == sorted(kept):
        # All members have that parent, and it had more.
        if len(kept) == len(offers) < first.parent_size and all(offer.can_shrink for offer in offers):
            return BuildPlan(
                "shrink", first.name, tuple(sorted(set(range(first.parent_size)) - set(kept))), len(kept)
            )
        # All members of the parent are still here, and the newcomers follow them.
        if 1 < len(kept) == first.parent_size < len(offers) and all(offer.can_grow for offer in offers):
            return BuildPlan("grow", first.name, members_with_parent=len(kept))
    return BuildPlan("init", first.name)
