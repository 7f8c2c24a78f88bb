"""Sums control blocks on their way to the root of the tree. Pure.

In a normal step, blocks differ only in weight, scalars and positions. Such blocks merge into one *cohort*, so a tally
has one entry per distinct kind of block. Only the root's sums are sent back down, so all members get identical bits.
"""

from __future__ import annotations

from collections.abc import Sequence

from torchft_plus.pb import peer_pb2 as pb

_ADDED = ("scalars", "positions", "reader_states", "work", "speeds", "norms")


def tally_of(block: pb.ControlBlock, rank: int) -> pb.PeerTally:
    """The tally of one member."""
    tally = pb.PeerTally(step=block.step, round=block.round)
    cohort = tally.cohorts.add()
    common = pb.ControlBlock()
    common.CopyFrom(block)
    for name in _ADDED:
        common.ClearField(name)
    # Members without weight form a separate cohort, so their values stay out of the sums.
    common.weight = float(block.weight > 0)
    cohort.common = common.SerializeToString(deterministic=True)
    total = cohort.total
    total.weight = total.heaviest = block.weight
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
        if (into := known.get(common)) is None:
            into = known[common] = tally.cohorts.add(common=common)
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
