"""Evaluates an audit: finds the members whose gradient of a common micro-batch differs (rule M14). Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from torchft_plus.core.manager.protocol import gradient_check as check
from torchft_plus.core.manager.protocol.gradient_check import Grade, Rules
from torchft_plus.pb import peer_pb2 as pb

_CENTERS = 3
"""The noise is measured around this many members, so that its cost grows only linearly with their number."""


class AuditResult(NamedTuple):
    """The result of an audit. Members are identified by replica rank."""

    compared: int
    distrusted: list[int]
    """The members outside the majority, or all members if there is no majority."""
    is_doubtful: bool = False
    """The others differ by more than is known to be healthy, but too little to blame one."""

    @property
    def has_majority(self) -> bool:
        """True if there is a majority, so the distrusted members are known to be wrong."""
        return len(self.distrusted) < self.compared


def judge(work: Sequence[pb.ShardWork], rules: Rules) -> AuditResult:
    """Find the majority among the fingerprints in ``work``, and the members outside it."""
    audited = [entry for entry in work if entry.fingerprints]
    noise = _noise_of_majority(audited)
    best = AuditResult(len(audited), [entry.replica_rank for entry in audited])
    # Agreement within a tolerance is not transitive, so use the member that the fewest others disagree with.
    for witness in audited:
        grades = {entry.replica_rank: max(grades_of(entry, witness, noise, rules)) for entry in audited}
        others = [rank for rank, grade in grades.items() if grade is Grade.FAR]
        # A majority is more than half, so of two members that differ neither is blamed.
        has_majority = 2 * len(others) < len(audited)
        if has_majority and len(others) < len(best.distrusted):
            is_doubtful = any(Grade.SAME < grade < Grade.FAR for grade in grades.values())
            best = AuditResult(len(audited), others, is_doubtful)
        if not others:
            break
    return best


def suspect_ranks(work: Sequence[pb.ShardWork], verdict: AuditResult, member: int, rules: Rules) -> list[int]:
    """Return the group ranks in which the outvoted ``member`` differs from some member of the majority."""
    own = next(entry for entry in work if entry.replica_rank == member)
    noise = _noise_of_majority(work)
    rows = [
        grades_of(own, entry, noise, rules) for entry in work if entry.replica_rank not in verdict.distrusted
    ]
    return sorted({rank for row in rows for rank, grade in enumerate(row) if grade is Grade.FAR})


def grades_of(entry: pb.ShardWork, witness: pb.ShardWork, noise: float, rules: Rules) -> list[Grade]:
    """Grade the fingerprints of ``entry``, by group rank."""
    pairs = zip(entry.fingerprints, witness.fingerprints, strict=False)
    return [_grade(own, theirs, noise, rules) for own, theirs in pairs]


def noise_among(work: Sequence[pb.ShardWork], least_members: int) -> float:
    """Return the least difference within which half of the proven members agree, or 0 if they are too few or too far apart."""
    proven = [entry for entry in work if entry.proof.need == pb.Proof.NONE]
    if len(proven) < least_members:
        return 0.0
    half = max(1, (len(proven) - 1) // 2)  # With more, an even split would excuse itself.

    def radius(center: pb.ShardWork) -> float:
        """Return the difference from ``center`` within which ``half`` other members lie."""
        return sorted(_size(entry, center) for entry in proven)[half]

    noise = min(map(radius, proven[:_CENTERS]))
    return noise if noise <= check.HIDES_THE_ANSWER else 0.0


def _noise_of_majority(work: Sequence[pb.ShardWork]) -> float:
    """Return the noise among at least three members. The difference between only two would excuse itself."""
    return noise_among(work, least_members=3)


def _size(entry: pb.ShardWork, other: pb.ShardWork) -> float:
    """Return the largest difference between two members on any group rank."""
    pairs = zip(entry.fingerprints, other.fingerprints, strict=False)
    return max((_difference(a, b).size for a, b in pairs if a.digest != b.digest), default=0.0)


def _grade(own: pb.Fingerprint, theirs: pb.Fingerprint, noise: float, rules: Rules) -> Grade:
    if own.digest == theirs.digest:
        return Grade.SAME
    if rules.allows_rounding:
        return check.grade(_difference(own, theirs), noise, theirs)
    is_near = check.distance(own.sketch, theirs.sketch) < rules.tolerance * min(own.norm, theirs.norm)
    return Grade.SAME if is_near else Grade.FAR


def _difference(a: pb.Fingerprint, b: pb.Fingerprint) -> check.Difference:
    if not (0 < a.norm < math.inf and 0 < b.norm < math.inf):
        return check.Difference(math.inf)
    norm = max(a.norm, b.norm)
    return check.Difference(check.distance(a.sketch, b.sketch) / norm, abs(a.norm - b.norm) / norm)
