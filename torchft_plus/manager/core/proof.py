"""Compares a returning group's computation with that of a group which has stayed (rule M29). Pure.

Equal weights do not show that two processes compute the same gradient. So a group that has missed steps is *unproven*, and its
gradient does not count. A commit names one shard of the next step. A proven group, the *witness*, computes it as part of its
own work. The unproven group computes it several times, and the spread of its results is the noise of the computation.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from itertools import combinations
from typing import NamedTuple

from torchft_plus.pb import peer_pb2 as pb

REPEATS = 2
THOROUGH_REPEATS = 8
"""After a difference. Two results may be equal by chance, as they are half of the time if one coin flip decides them."""
MAX_TRIES = 4
"""A group is admitted with a reservation if this many steps had nothing to compare."""
NOISE_FACTOR = 4.0
"""For noise in many values, one measured distance is this many times another less than once in a million."""
LEAST_TOLERANCE = 1e-5
"""Another order of summation changes a float32 gradient by less than this share of its norm."""
HIDES_THE_ANSWER = 0.1
"""A tolerance above this share of the norm would also admit a gradient that is plainly wrong."""
OTHER_KERNELS = 0.03
"""On an accelerator, each process may choose its own kernels. Their rounding is not noise, and may reach this share."""


class Outcome(Enum):
    """What a round shows about an unproven group. The values appear in the ``proof`` event."""

    PENDING = "pending"
    EXEMPT = "exempt"
    """The run resumes with this group, or the other groups run another version of the program."""
    PASSED = "passed"
    NOISY = "noisy"
    """The results agree, but only within a noise that is too large to tell."""
    OTHER_DATA = "other_data"
    """The batches differ, as those of any two healthy groups may, so the results cannot be compared."""
    DRIFTS = "drifts"
    """The results agree only within their spread, and that may come from a value which each forward changes."""
    NEAR = "near"
    """They differ by no more than other kernels could explain."""
    DISPUTED = "disputed"
    """They differ, but the witness has missed more steps than this group."""
    UNTESTED = "untested"
    """No proven group is left, or its batches had no finite gradient."""
    DIFFERS = "differs"
    """They differ for the first time, so the group tries again more thoroughly."""
    FAILED = "failed"

    @property
    def admits(self) -> bool:
        """Whether the group's gradient counts from this round on."""
        return self not in (Outcome.PENDING, Outcome.DIFFERS, Outcome.FAILED)


class Gap(NamedTuple):
    """How far one kind of result is from the witness's. All values are shares of the largest norm."""

    distance: float
    noise: float
    tolerance: float

    @property
    def is_too_large(self) -> bool:
        """Whether neither noise nor rounding explains the distance."""
        return not self.distance <= self.tolerance


class Finding(NamedTuple):
    """The result for one unproven group. The other fields are set only if it was compared."""

    outcome: Outcome
    witness: pb.ShardWork | None = None
    gradient: Gap = Gap(0.0, 0.0, 0.0)
    buffers: Gap = Gap(0.0, 0.0, 0.0)


class Trust(Enum):
    """Whether a member's results can serve as the standard."""

    FULL = auto()
    CANARY = auto()
    DOUBTED = auto()
    """The audit of this round has outvoted it, or found no majority. It then ends, or is trusted in the next round."""


class Member(NamedTuple):
    """An in-sync member of the round."""

    work: pb.ShardWork
    version: int
    missed_steps: int
    trust: Trust

    @property
    def may_witness(self) -> bool:
        """Whether others may be compared with it."""
        return self.trust is Trust.FULL

    @property
    def rank(self) -> int:
        """Its replica rank."""
        return self.work.replica_rank

    @property
    def is_proven(self) -> bool:
        """Whether it was proven when the step began."""
        return self.work.proof.need == pb.Proof.NONE


class Order(NamedTuple):
    """The comparison of the next step. Members are identified by replica rank."""

    shard: int
    witness: int
    repeats: Mapping[int, int]
    """How often each unproven member computes the shard."""
    shares: dict[int, list[int]]
    """The shards of all members in that step."""


def judge_proofs(members: Sequence[Member], tolerance: float) -> dict[int, Finding]:
    """Return a finding for each unproven member, by replica rank. ``tolerance`` is the run's ``audit_tolerance``."""
    return {member.rank: _finding(member, members, tolerance) for member in members if not member.is_proven}


def _finding(own: Member, members: Sequence[Member], tolerance: float) -> Finding:
    same_version = [member for member in members if member.version == own.version]
    peers = [member for member in same_version if member.may_witness]
    proven = [member for member in peers if member.is_proven]
    if not proven:
        if any(member.trust is Trust.DOUBTED for member in same_version):
            return Finding(Outcome.PENDING)
        return Finding(_without_witness(own, peers, any(member.is_proven for member in members)))
    proof = own.work.proof
    for witness in proven:
        theirs = witness.work.proof
        if proof.results and theirs.results and theirs.shard == proof.shard and _is_usable(theirs.results[0]):
            return _compare(own, witness, tolerance)
    return Finding(Outcome.UNTESTED if proof.tries >= MAX_TRIES else Outcome.PENDING)


def _without_witness(own: Member, peers: Sequence[Member], has_other_version: bool) -> Outcome:
    """Admit those with the longest history. They are the witnesses of the others."""

    def history(member: Member) -> tuple[bool, int]:
        return member.work.proof.need != pb.Proof.RESUMED, member.missed_steps

    if any(history(member) < history(own) for member in peers):
        return Outcome.PENDING
    return (
        Outcome.EXEMPT if has_other_version or own.work.proof.need == pb.Proof.RESUMED else Outcome.UNTESTED
    )


def _is_usable(result: pb.TurnResult) -> bool:
    return result.batches > 0 and math.isfinite(result.gradient.norm)


def _compare(own: Member, witness: Member, tolerance: float) -> Finding:
    results, theirs = own.work.proof.results, witness.work.proof.results[0]
    gaps = (
        _gap([result.gradient for result in results], theirs.gradient, tolerance),
        _gap([result.buffers for result in results], theirs.buffers, tolerance),
    )
    distances = [gap.distance for gap in gaps if gap.is_too_large]
    data_varies = any(result.data_varies for result in (theirs, *results))
    if not distances:
        outcome = _outcome_within_spread(results, gaps, tolerance)
    elif data_varies and reads_other_data(results, theirs) and all(map(math.isfinite, distances)):
        outcome = Outcome.OTHER_DATA
    elif theirs.on_accelerator and all(distance <= OTHER_KERNELS for distance in distances):
        outcome = Outcome.NEAR
    elif own.work.proof.need != pb.Proof.DIFFERED:
        outcome = Outcome.DIFFERS
    else:
        outcome = Outcome.DISPUTED if witness.missed_steps > own.missed_steps else Outcome.FAILED
    return Finding(outcome, witness.work, *gaps)


def reads_other_data(results: Sequence[pb.TurnResult], theirs: pb.TurnResult) -> bool:
    """Return whether none of ``results`` is for the batches that the witness has read."""
    return all(result.data != theirs.data for result in results)


def _outcome_within_spread(
    results: Sequence[pb.TurnResult], gaps: Sequence[Gap], tolerance: float
) -> Outcome:
    spread = NOISE_FACTOR * max(gap.noise for gap in gaps)
    if spread > max(LEAST_TOLERANCE, tolerance) and any(result.drifts for result in results):
        return Outcome.DRIFTS
    if spread <= max(HIDES_THE_ANSWER, tolerance):
        return Outcome.PASSED
    return Outcome.OTHER_DATA if len({result.data for result in results}) > 1 else Outcome.NOISY


def _gap(own: Sequence[pb.Sketch], theirs: pb.Sketch, tolerance: float) -> Gap:
    if not all(math.isfinite(sketch.norm) for sketch in (*own, theirs)):
        return Gap(math.inf, 0.0, 0.0)
    norm = max(sketch.norm for sketch in (*own, theirs)) or 1.0
    noise = max((_distance(*pair) for pair in combinations(own, 2)), default=0.0) / norm
    distance = min(_distance(sketch, theirs) for sketch in own) / norm
    return Gap(distance, noise, max(NOISE_FACTOR * noise, LEAST_TOLERANCE, theirs.resolution, tolerance))


def _distance(one: pb.Sketch, other: pb.Sketch) -> float:
    """All members must get the same bits, which ``math.dist`` does not promise across versions of Python."""
    squares = 0.0
    for first, second in zip(one.bins, other.bins, strict=False):
        squares += (first - second) * (first - second)
    return math.sqrt(squares)


def kept_out(findings: Mapping[int, Finding]) -> Collection[int]:
    """Return the replica ranks whose gradients do not count in this round."""
    return {rank for rank, finding in findings.items() if not finding.outcome.admits}


def order_proof(
    policy: pb.BatchPolicy,
    members: Sequence[Member],
    findings: Mapping[int, Finding],
    shares: Mapping[int, Sequence[int]],
) -> Order | None:
    """Choose the shard that the next step compares, or return None if there is nothing to compare.

    If possible, it is a shard that an unproven member is about to get, and it stays with its holder for one more step. Both
    then read only what they would read anyway, and the holder computes one micro-batch more than without the comparison.

    Args:
        policy: The run's batch policy.
        members, findings: Those of the round that is committed.
        shares: The shards of each member in the next step.
    """
    out = kept_out(findings)
    unproven = [member for member in members if member.rank in out]
    if not unproven:
        return None
    version = unproven[0].version
    repeats = {
        member.rank: THOROUGH_REPEATS if _has_differed(member, findings[member.rank]) else REPEATS
        for member in unproven
        if member.version == version
    }
    witnesses = [
        member
        for member in sorted(members, key=lambda member: member.missed_steps)
        if member.version == version
        and member.may_witness
        and member.rank not in out
        and member.rank in shares
    ]
    changed = {rank: list(shards) for rank, shards in shares.items()}
    most = policy.max_micro_batches or policy.shards
    takers = {shard: rank for rank in repeats for shard in shares.get(rank, ())}
    for witness in witnesses:
        given = [shard for shard in witness.work.shards if shard in takers]
        if given and len(shares[witness.rank]) < most:
            changed[takers[given[0]]].remove(given[0])
            changed[witness.rank].append(given[0])
            return Order(given[0], witness.rank, repeats, changed)
    for witness in witnesses:
        if shares[witness.rank]:
            return Order(shares[witness.rank][-1], witness.rank, repeats, changed)
    for witness in witnesses[:1] if takers else ():  # All proven members are spares.
        shard = min(takers)
        changed[takers[shard]].remove(shard)
        changed[witness.rank].append(shard)
        return Order(shard, witness.rank, repeats, changed)
    return None


def _has_differed(member: Member, finding: Finding) -> bool:
    return finding.outcome is Outcome.DIFFERS or member.work.proof.need == pb.Proof.DIFFERED
