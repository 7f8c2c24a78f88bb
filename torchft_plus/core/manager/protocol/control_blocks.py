"""Combines the members' control blocks of one step. Pure, with the same result on every member."""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from lighthouse.common.messages import Head
from torchft_plus.core.manager.record_encoding import NOTE_PREFIX, is_offer
from torchft_plus.core.sentinel.slices import agreed_slices
from torchft_plus.pb import peer_pb2 as pb

LOSS_SUM = NOTE_PREFIX + "loss sum"
LOSS_WEIGHT = NOTE_PREFIX + "loss weight"
"""The quotient of these two scalars is the job's mean loss, whichever groups have computed the batches."""
MAX_BASES = 2
"""The most snapshots kept for joiners at once. Each costs memory once the donor has moved past it."""


@dataclass(frozen=True, slots=True)
class Summary:
    """The outcome of a step, known to every member that has all blocks (rules M1, M3)."""

    total_weight: float
    contributors: int
    skip: bool
    """The head and the data positions advance, but no update is applied."""
    replaced: bool
    """A script has seen results that this attempt replaced, so every member skips the step (P1 overrides P3)."""
    stale: bool
    """Some posted data no longer matches its inputs, so the round is repeated."""
    abstained: bool
    """A member withdraws its contribution, so the results that scripts have seen in this round are invalid."""
    change_wanted: bool
    """A member has asked to end the quorum, so all fence after this commit."""
    scalars: dict[str, float]
    positions: dict[str, int]
    digest_slices: int
    """The number of slices of the state for the digests of the new head; 0 if no digests are computed."""
    nonfinite: tuple[int, ...]
    """Replica ranks whose gradients are not finite. Unless they have weight, their batches are dropped."""
    hopeless: bool
    """The allowed number of steps was skipped for gradients that were not finite, and no joiner is about to try."""
    bases: tuple[Head, ...]
    """Snapshots that joiners are still fetching."""
    refetching: tuple[int, ...]
    """Replica ranks of the joiners that restart their fetch at the new head."""
    reader_states: tuple[pb.ReaderState, ...]
    trial: bool
    """A member takes its first step after an exact recovery, and is checked in the next one."""
    speeds: tuple[pb.GroupSpeed, ...] = ()
    spiked: bool = False
    """A spike keeps a batch, or the whole step, from being applied (rule M23)."""
    is_sum_finite: bool = True
    """False if a member of ``nonfinite`` has weight (rule M11)."""
    blames_batch: bool = False
    """Nothing suggests that the hosts of ``nonfinite`` are at fault."""

    @property
    def skip_reason(self) -> str:
        """A message that explains why the step is skipped."""
        if self.replaced:
            return "an allreduce whose result the script had already read was redone, so the step's batches are dropped"
        if self.spiked:
            return 'a gradient spike, with on_spike = "skip"'
        if self.contributors:
            return "a gradient was not finite, and no step is applied in part"
        return "no group's gradients were finite" if self.nonfinite else "no group contributed"


def to_head(head: pb.PeerHead) -> Head:
    """Convert a head from its wire form."""
    return Head(head.step, head.quorum_id, head.digest)


def from_head(head: Head) -> pb.PeerHead:
    """Convert a head to its wire form."""
    return pb.PeerHead(step=head.step, quorum_id=head.quorum_id, digest=head.digest)


def to_dict[Value](entries: Mapping[str, Value]) -> dict[str, Value]:
    """Copy a protobuf map. ``dict(entries)`` is slower, because it iterates over the keys in Python."""
    return {name: entries[name] for name in entries}


def same_head(a: Head | pb.PeerHead, b: Head) -> bool:
    """Compare two heads. The digest counts only at step 0, where nothing else distinguishes states (F13)."""
    return (a.step, a.quorum_id) == (b.step, b.quorum_id) and (a.step > 0 or a.digest == b.digest)


def ranks_of(blocks: Sequence[pb.ControlBlock], place: int) -> Sequence[int]:
    """Return the replica ranks that ``blocks[place]`` represents: a cohort's (see ``tally``), or ``place``."""
    return blocks[place].ranks or (place,)


def for_verdict(blocks: Sequence[pb.ControlBlock]) -> Sequence[pb.ControlBlock]:
    """Expand the blocks of cohorts for the sentinel.

    An inspection counts votes, so it needs one block per rank. Otherwise two copies of a cohort's block suffice.
    """
    if not blocks[0].ranks:
        return blocks
    if not any(block.inspects for block in blocks):
        return [block for block in blocks for _ in block.ranks[:2]]
    by_rank = {rank: block for block in blocks for rank in block.ranks}
    return [by_rank[rank] for rank in range(len(by_rank))]


def has_staying_holder(blocks: Sequence[pb.ControlBlock], successors: Collection[int] = ()) -> bool:
    """Return True if a proven member that is not about to leave has computed its part of the step (rule M21)."""
    return any(
        (block.weight > 0 or any(entry.replica_rank not in successors for entry in block.work))
        and not (block.leaves or block.unproven)
        for block in blocks
    )


def summarise(blocks: Sequence[pb.ControlBlock]) -> Summary:
    """Combine the blocks of members or cohorts. Sums follow block order, so all members get identical bits.

    A step without weight is a *skip*: the head and data positions advance, but nothing is applied. A step is also
    skipped if a script has seen results that this attempt replaces. That includes a joiner's script, because the
    joiner records the values that its script copied.
    """
    contributing: list[pb.ControlBlock] = []
    scalars: dict[str, float] = {}
    positions: dict[str, int] = {}
    failed: list[int] = []
    # Python's sum() rounds differently since 3.12.
    total_weight = 0.0
    contributors = 0
    is_sum_finite = True
    replaced = stale = abstained = change_wanted = trial = has_joiners = spiked = False
    # This is one loop because it runs in every step with cold caches, where each call is expensive.
    for place, block in enumerate(blocks):
        replaced |= block.replaced
        stale |= block.stale
        abstained |= block.abstains
        change_wanted |= block.change_wanted
        trial |= block.returned
        spiked |= block.spiked
        has_joiners |= block.fetch_failed or block.HasField("fetching")
        weight = block.weight
        finite = block.finite
        own_scalars = block.scalars
        if weight > 0:
            contributing.append(block)
            total_weight += weight
            contributors += len(block.ranks) or 1
            if own_scalars:
                for name in sorted(own_scalars):
                    scalars[name] = scalars.get(name, 0.0) + own_scalars[name]
        else:
            # An offer counts also from a member without weight.
            for name in sorted(filter(is_offer, own_scalars)):
                scalars[name] = scalars.get(name, 0.0) + own_scalars[name]
        if not finite:
            failed += ranks_of(blocks, place)
            is_sum_finite &= not weight
        # Skip a batch whose gradients were not finite, or a spike: reading it again would give the same result.
        batch_is_used_up = weight > 0 or not finite or block.spiked
        if batch_is_used_up and block.positions:
            positions |= to_dict(block.positions)
    nonfinite = tuple(sorted(failed))
    bases, refetching = plan_fetches(blocks) if has_joiners else ((), ())
    nobody_can_train = bool(nonfinite) and not (contributing or bases or refetching)
    return Summary(
        total_weight=total_weight,
        contributors=contributors,
        skip=not contributing or replaced,
        replaced=replaced,
        stale=stale,
        abstained=abstained,
        change_wanted=change_wanted,
        scalars=scalars,
        positions=positions,
        digest_slices=agreed_slices([block.digest_slices for block in blocks]),
        nonfinite=nonfinite,
        hopeless=nobody_can_train and is_nonfinite_too_often(blocks),
        bases=bases,
        refetching=refetching,
        reader_states=tuple([state for block in contributing for state in block.reader_states[:]]),
        trial=trial,
        speeds=tuple([speed for block in blocks for speed in block.speeds[:]]),
        spiked=spiked,
        is_sum_finite=is_sum_finite,
    )


def is_nonfinite_too_often(blocks: Sequence[pb.ControlBlock]) -> bool:
    """Return whether one more skip would exceed the limit of every member whose gradient is not finite."""
    return all(block.nonfinite_too_often for block in blocks if not block.finite)


def plan_fetches(blocks: Sequence[pb.ControlBlock]) -> tuple[tuple[Head, ...], tuple[int, ...]]:
    """Return the snapshots that donors keep, and the joiners that restart at the next head (rule M6).

    Joiners whose fetch failed restart. If that would need more than ``MAX_BASES`` snapshots, all joiners restart
    except those of the oldest base. These can always finish, so no joiner starves.
    """
    failed = [place for place, block in enumerate(blocks) if block.fetch_failed]
    fetching = {
        place: to_head(block.fetching)
        for place, block in enumerate(blocks)
        if block.HasField("fetching") and not block.fetch_failed
    }
    bases = sorted(dict.fromkeys(fetching.values()), key=lambda head: head.order)
    # All joiners that restart share one further snapshot, that of the next head.
    needed = len(bases) + 1 if failed else len(bases)
    if needed > MAX_BASES:
        del bases[1:]
    restarting = failed + [place for place, base in fetching.items() if base not in bases]
    return tuple(bases), tuple(sorted(rank for place in restarting for rank in ranks_of(blocks, place)))


def wrong_head(blocks: Sequence[pb.ControlBlock], head: Head) -> int | None:
    """Return the replica rank of the first contributor whose gradient was not computed at ``head``, or None."""
    for place, block in enumerate(blocks):
        if block.weight > 0 and not same_head(block.head, head):
            return min(ranks_of(blocks, place))
    return None


def mean_weight(weights: Sequence[float]) -> float:
    """Return the weight of a group: the mean of its ranks' weights, exact if they are equal."""
    return weights[0] if len(set(weights)) == 1 else math.fsum(weights) / len(weights)


def script_scalars(sums: Mapping[str, float]) -> dict[str, float]:
    """Return the scalars of a step without those that the Manager has added."""
    return {name: value for name, value in sums.items() if not name.startswith(NOTE_PREFIX)}


def loss_field(sums: Mapping[str, float]) -> dict[str, float | None]:
    """Return the ``loss`` of a ``commit`` event: absent if the job reports no loss, and None if this step has none."""
    if LOSS_WEIGHT not in sums:
        return {}
    weight = sums[LOSS_WEIGHT]
    return {"loss": sums.get(LOSS_SUM, 0.0) / weight if weight > 0 else None}


def merge_scalars(parts: Sequence[Mapping[str, float]]) -> dict[str, float]:
    """Sum the scalars of a group's ranks, in rank order."""
    total: dict[str, float] = {}
    for part in parts:
        for name in sorted(part):
            total[name] = total.get(name, 0.0) + part[name]
    return total
