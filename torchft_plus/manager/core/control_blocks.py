"""Control blocks: what the members' blocks of one step add up to. Pure, and the same on every member."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from lighthouse.common.messages import Head
from torchft_plus.pb import peer_pb2 as pb
from torchft_plus.sentinel.slices import agreed_slices

NOTE_PREFIX = "torchft_plus "
"""Of the scalars that the Manager adds for its own checks."""
MAX_BASES = 2
"""Versions kept for joiners at once: each costs memory once the donor has moved on."""


@dataclass(frozen=True, slots=True)
class Summary:
    """The outcome of a step, known to every member that has all blocks (rules M1, M3)."""

    total_weight: float
    contributors: int
    skip: bool
    replaced: bool
    """A script was shown results that are not those of this attempt: skipped, on every member alike (P1 before P3)."""
    stale: bool
    abstained: bool
    """Somebody takes a contribution back: what scripts were shown of this round counts no more."""
    change_wanted: bool
    scalars: dict[str, float]
    positions: dict[str, int]
    digest_slices: int
    """Into how many slices the state is cut for the digests of the head that this step makes; 0: there are none."""
    nonfinite: tuple[int, ...]
    """Replica ranks whose batches are dropped, because their gradients were not finite."""
    hopeless: bool
    """Nobody has had finite gradients for as many steps as are allowed, and no joiner is about to try."""
    bases: tuple[Head, ...]
    """Versions that joiners go on fetching."""
    refetching: tuple[int, ...]
    """Replica ranks of the joiners that begin anew, at the head that this step makes."""
    reader_states: tuple[pb.ReaderState, ...]
    trial: bool
    """A member takes its first step after an exact recovery, and is checked in the next one."""

    @property
    def skip_reason(self) -> str:
        """Why nothing is applied, for people."""
        if self.replaced:
            return "a script had been shown results of reductions that a retry replaced: its batches are lost"
        return "no group's gradients were finite" if self.nonfinite else "nobody contributed"


def to_head(head: pb.PeerHead) -> Head:
    """Head from its wire form."""
    return Head(head.step, head.quorum_id, head.digest)


def from_head(head: Head) -> pb.PeerHead:
    """Wire form of a head."""
    return pb.PeerHead(step=head.step, quorum_id=head.quorum_id, digest=head.digest)


def same_head(a: Head, b: Head) -> bool:
    """Heads are equal as a whole; the digest counts at step 0 only, where nothing else tells states apart (F13)."""
    return (a.step, a.quorum_id) == (b.step, b.quorum_id) and (a.step > 0 or a.digest == b.digest)


def ranks_of(blocks: Sequence[pb.ControlBlock], place: int) -> Sequence[int]:
    """For whom a block stands: for a cohort (see ``tally``), or for the member whose replica rank is its place."""
    return blocks[place].ranks or (place,)


def for_verdict(blocks: Sequence[pb.ControlBlock]) -> Sequence[pb.ControlBlock]:
    """The blocks as the sentinel needs them. To count votes it takes one for each rank; else a cohort is two witnesses."""
    if not blocks[0].ranks:
        return blocks
    if not any(block.inspects for block in blocks):
        return [block for block in blocks for _ in block.ranks[:2]]
    by_rank = {rank: block for block in blocks for rank in block.ranks}
    return [by_rank[rank] for rank in range(len(by_rank))]


def summarise(blocks: Sequence[pb.ControlBlock]) -> Summary:
    """Add up the blocks, of members or of cohorts. Sums run in their order, so that their bits are equal everywhere.

    A step without weight is a *skip*: head and positions move, nothing is applied. So is
    one of which a script was shown results that this attempt replaces, a joiner's script too: it records what it copied.
    """
    replaced = any(block.replaced for block in blocks)
    contributing = [block for block in blocks if block.weight > 0]
    scalars: dict[str, float] = {}
    positions: dict[str, int] = {}
    total_weight = 0.0  # Python's sum() rounds in another way since 3.12.
    for block in contributing:
        total_weight += block.weight
        for name in sorted(block.scalars):
            scalars[name] = scalars.get(name, 0.0) + block.scalars[name]
    # A batch that gave no finite gradients is passed over: read again, it would give the same.
    for block in blocks:
        if block.weight > 0 or not block.finite:
            positions.update(block.positions)
    nonfinite = tuple(
        sorted(rank for at, block in enumerate(blocks) if not block.finite for rank in ranks_of(blocks, at))
    )
    bases, refetching = plan_fetches(blocks)
    return Summary(
        total_weight=total_weight,
        contributors=sum(len(block.ranks) or 1 for block in contributing),
        skip=not contributing or replaced,
        replaced=replaced,
        stale=any(block.stale for block in blocks),
        abstained=any(block.abstains for block in blocks),
        change_wanted=any(block.change_wanted for block in blocks),
        scalars=scalars,
        positions=positions,
        digest_slices=agreed_slices([block.digest_slices for block in blocks]),
        nonfinite=nonfinite,
        hopeless=not (contributing or bases or refetching)
        and bool(nonfinite)
        and all(block.nonfinite_too_often for block in blocks if not block.finite),
        bases=bases,
        refetching=refetching,
        reader_states=tuple(state for block in contributing for state in block.reader_states),
        trial=any(block.returned for block in blocks),
    )


def plan_fetches(blocks: Sequence[pb.ControlBlock]) -> tuple[tuple[Head, ...], tuple[int, ...]]:
    """Which versions donors keep, and which joiners begin anew at the next head (rule M6).

    Those whose fetch has failed do. If that makes more than ``MAX_BASES``, so do all but the joiners of the oldest base:
    those always come to their end, so nobody starves.
    """
    failed = [at for at, block in enumerate(blocks) if block.fetch_failed]
    fetching = {
        r: to_head(b.fetching) for r, b in enumerate(blocks) if b.HasField("fetching") and not b.fetch_failed
    }
    bases = sorted(dict.fromkeys(fetching.values()), key=lambda head: head.order)
    if len(bases) + bool(failed) > MAX_BASES:
        del bases[1:]
    anew = failed + [at for at, base in fetching.items() if base not in bases]
    return tuple(bases), tuple(sorted(rank for at in anew for rank in ranks_of(blocks, at)))


def wrong_head(blocks: Sequence[pb.ControlBlock], head: Head) -> int | None:
    """Replica rank of the first contributor whose gradient was computed at another head than ``head``, or None."""
    for at, block in enumerate(blocks):
        if block.weight > 0 and not same_head(to_head(block.head), head):
            return min(ranks_of(blocks, at))
    return None


def mean_weight(weights: Sequence[float]) -> float:
    """The weight of a group: the mean of its ranks' weights, exact if they are equal."""
    return weights[0] if len(set(weights)) == 1 else math.fsum(weights) / len(weights)


def script_scalars(sums: Mapping[str, float]) -> dict[str, float]:
    """The scalars of a step without those that the Manager has added."""
    return {name: value for name, value in sums.items() if not name.startswith(NOTE_PREFIX)}


def merge_scalars(parts: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Sum the scalars of a group's ranks, in rank order."""
    total: dict[str, float] = {}
    for part in parts:
        for name in sorted(part):
            total[name] = total.get(name, 0.0) + part[name]
    return total
