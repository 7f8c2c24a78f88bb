"""Judges the groups that an update has started on new code (rule M14). Pure, and the same on every member.

A *canary* holds the state like any member, but its gradient does not count before it matches another group's in an audit.
Until then it marks its blocks, and abstains if it has micro-batches.

A commit with an in-sync canary gives the next step an audit, in which no other member is judged. A canary ends if it fails
that audit, or if no other member is in sync.

A group that returns to the old code after a revert is a canary too.

With a batch that waits, only a successor is audited, and only if both loops compute the audit's batch. A flat loop cannot.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from enum import Enum, auto
from itertools import combinations

from torchft_plus.core.manager.protocol.audit import grades_of, noise_among
from torchft_plus.core.manager.protocol.gradient_check import Grade, Rules
from torchft_plus.pb import peer_pb2 as pb


class Trial(Enum):
    """What a round shows about a canary."""

    PENDING = auto()
    PASSED = auto()
    DOUBTFUL = auto()
    """It passes, but with a difference that could hide an error."""
    FAILED = auto()
    ALONE = auto()
    """No other group in the quorum has the state, so no audit can follow."""

    @property
    def admits(self) -> bool:
        """Whether the canary's gradient counts from this round on."""
        return self in (Trial.PASSED, Trial.DOUBTFUL)


def canaries_of(blocks: Sequence[pb.ControlBlock]) -> set[int]:
    """Return the replica ranks of the canaries that are in sync."""
    return {entry.replica_rank for block in blocks if block.canary for entry in block.work}


def returning_canaries(blocks: Sequence[pb.ControlBlock]) -> set[int]:
    """Return the replica ranks of the canaries whose code is not newer than that of the other members."""
    newest = max((block.version for block in blocks if not block.canary), default=0)
    return canaries_of([block for block in blocks if block.version <= newest])


def in_regular_audit(work: Sequence[pb.ShardWork], canaries: Collection[int]) -> list[pb.ShardWork]:
    """Return the work that the majority judges. An audit for a canary's sake blames no other group."""
    return [
        entry
        for entry in work
        if entry.fingerprints and not entry.fingerprints[0].for_canary and entry.replica_rank not in canaries
    ]


def try_canaries(
    work: Sequence[pb.ShardWork],
    canaries: Collection[int],
    returning: Collection[int],
    distrusted: Collection[int],
    rules: Rules,
) -> dict[int, Trial]:
    """Return the outcome for each canary. It passes if its fingerprints match those of one trusted group.

    A difference that other kernels only might explain fails new code, because a revert loses nothing. A ``returning``
    canary passes with it, and also if no two trusted groups agree: with such kernels, no group could ever return.
    """
    others = [entry for entry in work if entry.replica_rank not in canaries]
    witnesses = [entry for entry in others if entry.fingerprints and entry.replica_rank not in distrusted]
    noise = noise_among(witnesses, least_members=2)

    def grade(entry: pb.ShardWork, witness: pb.ShardWork) -> Grade:
        return max(grades_of(entry, witness, noise, rules))

    def none_agree() -> bool:
        return len(witnesses) > 1 and all(grade(*pair) is Grade.FAR for pair in combinations(witnesses, 2))

    def outcome(canary: pb.ShardWork) -> Trial:
        if not others:
            return Trial.ALONE
        if not (canary.fingerprints and witnesses):
            # There is nothing to compare yet, but an unchecked canary must not cause batches to be dropped.
            return Trial.FAILED if canary.dropped else Trial.PENDING
        best = min(grade(canary, witness) for witness in witnesses)
        if best is Grade.SAME:
            return Trial.PASSED
        if best is Grade.NOISY:
            return Trial.DOUBTFUL
        if canary.replica_rank in returning and (best is Grade.NEAR or none_agree()):
            return Trial.DOUBTFUL
        return Trial.FAILED

    return {entry.replica_rank: outcome(entry) for entry in work if entry.replica_rank in canaries}


def explain_audit(step: int, is_returning: bool) -> str:
    """Return the error message for a canary that has failed its audit."""
    if is_returning:
        return (
            f"this group returned after a revert, and computed another gradient than the others in step {step}. Restore"
            " what a version does not include, such as installed packages and data files; if the kernels are not"
            " deterministic, the run needs an audit_tolerance"
        )
    return (
        f"the canary computed another gradient than the old code in step {step}. If that is intended, pass"
        " --results-change; if the kernels are not deterministic, the run needs an audit_tolerance"
    )


def must_yield(blocks: Sequence[pb.ControlBlock], own: pb.ControlBlock) -> bool:
    """Return whether a group must end because replicas differ while a group on older code holds the state."""
    return (
        bool(own.evidence)
        and not own.warns
        and any(block.evidence and block.version < own.version for block in blocks)
    )
