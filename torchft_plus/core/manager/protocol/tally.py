"""Sums control blocks on their way to the root of the tree. Pure.

In a normal step, blocks differ only in weight, scalars and positions. Such blocks merge into one *cohort*, so a tally
has one entry per distinct kind of block. Only the root's sums are sent back down, so all members get identical bits.

A cohort has three parts:

    common  the fields on which its members agree. Blocks merge only if these are equal, byte for byte
    total   the numbers that are added up (weight and scalars), the greatest weight, and the members' ranks
    own     the lists and maps in which each member has entries of its own, which are concatenated

A new field of the block is in ``common`` unless this module moves it. If it differs between members, it then splits
the cohorts, and the tally grows with the quorum. ``frame_validation`` lists the fields allowed in the other two parts.
"""

from __future__ import annotations

from collections.abc import Sequence

from torchft_plus.pb import peer_pb2 as pb

_NOT_COMMON = ("scalars", "positions", "reader_states", "work", "speeds", "norms")
"""The fields that move to ``total`` or ``own``. The weight does too, but leaves a 0 or 1 in ``common``."""


def tally_of(block: pb.ControlBlock, rank: int) -> pb.PeerTally:
    """Return the tally of one member's block."""
    tally = pb.PeerTally(step=block.step, round=block.round)
    cohort = tally.cohorts.add()
    common = pb.ControlBlock()
    common.CopyFrom(block)
    for name in _NOT_COMMON:
        common.ClearField(name)
    # Members without weight form a separate cohort, so their values stay out of the sums.
    common.weight = float(block.weight > 0)
    cohort.common = common.SerializeToString(deterministic=True)
    total = cohort.total
    total.weight = block.weight
    total.heaviest = block.weight
    total.ranks.append(rank)
    total.scalars.MergeFrom(block.scalars)
    cohort.own = pb.ControlBlock(
        positions=block.positions,
        reader_states=block.reader_states,
        work=block.work,
        speeds=block.speeds,
        norms=block.norms,
    ).SerializeToString()
    return tally


def add(tally: pb.PeerTally, others: Sequence[pb.PeerTally]) -> None:
    """Add ``others`` to ``tally``, in their order."""
    known = {cohort.common: cohort for cohort in tally.cohorts}
    for cohort in (cohort for other in others for cohort in other.cohorts):
        common = cohort.common
        more = cohort.total
        into = known.get(common)
        if into is None:
            into = tally.cohorts.add(common=common)
            known[common] = into
        # Serialized messages are merged by joining them, so a relay need not parse these.
        into.own += cohort.own
        total = into.total
        weight = total.weight + more.weight
        heaviest = max(total.heaviest, more.heaviest)
        scalars = total.scalars
        sums = [(name, scalars[name] + value) for name, value in more.scalars.items()]
        # This appends the ranks, but overwrites the numbers, so their sums are computed before and set after.
        total.MergeFrom(more)
        total.weight = weight
        total.heaviest = heaviest
        for name, value in sums:
            scalars[name] = value


def blocks_of(tally: pb.PeerTally) -> list[pb.ControlBlock]:
    """Return one block per cohort. Its ``ranks`` field lists the members that it represents."""
    return [
        # Of a field that occurs twice the last value counts, so the total's weight replaces the 0 or 1 of ``common``.
        pb.ControlBlock.FromString(cohort.common + cohort.own + cohort.total.SerializeToString())
        for cohort in tally.cohorts
    ]
