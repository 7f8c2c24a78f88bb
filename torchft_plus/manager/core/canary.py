"""Judges the groups that an update has started on new code (rule M14). Pure, and the same on every member.

A *canary* holds the state like any member, but its gradient does not count before it equals another group's in an audit.

It marks its blocks until then, and abstains if it has shards. A commit with an in-sync canary gives the next step an audit, in
which no other member is judged. A canary also ends if no other member is in sync. Blocks carry the program's version.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import Enum, auto

from torchft_plus.manager.core.audit import judge
from torchft_plus.pb import peer_pb2 as pb


class Trial(Enum):
    """What a round shows about a canary."""

    PENDING = auto()
    PASSED = auto()
    FAILED = auto()
    ALONE = auto()
    """No other group in the quorum has the state, so no audit can follow."""


def canaries_of(blocks: Sequence[pb.ControlBlock]) -> set[int]:
    """Return the replica ranks of the canaries that are in sync."""
    return {entry.replica_rank for block in blocks if block.canary for entry in block.work}


def in_regular_audit(work: Sequence[pb.ShardWork], canaries: Collection[int]) -> list[pb.ShardWork]:
    """Return the work that the majority judges. An audit for a canary's sake blames no other group."""
    return [
        entry
        for entry in work
        if entry.fingerprints and not entry.fingerprints[0].for_canary and entry.replica_rank not in canaries
    ]


def try_canaries(
    work: Sequence[pb.ShardWork], canaries: Collection[int], distrusted: Collection[int], tolerance: float
) -> dict[int, Trial]:
    """Return the outcome for each canary. It passes if its fingerprints equal those of one trusted group."""
    others = [entry for entry in work if entry.replica_rank not in canaries]
    witnesses = [entry for entry in others if entry.fingerprints and entry.replica_rank not in distrusted]

    def outcome(canary: pb.ShardWork) -> Trial:
        if not others:
            return Trial.ALONE
        if not (canary.fingerprints and witnesses):
            return Trial.FAILED if canary.dropped else Trial.PENDING  # Its batches must not be dropped.
        agrees = any(not judge([canary, witness], tolerance).distrusted for witness in witnesses)
        return Trial.PASSED if agrees else Trial.FAILED

    return {entry.replica_rank: outcome(entry) for entry in work if entry.replica_rank in canaries}


def must_yield(blocks: Sequence[pb.ControlBlock], own: pb.ControlBlock) -> bool:
    """Return whether a group must end because replicas differ while a group on older code holds the state."""
    return (
        bool(own.evidence)
        and not own.warns
        and any(block.evidence and block.version < own.version for block in blocks)
    )
