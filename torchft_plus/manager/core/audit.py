"""Evaluates an audit: finds the members whose gradient of a common micro-batch differs (rule M14). Pure."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

from torchft_plus.pb import peer_pb2 as pb


class AuditVerdict(NamedTuple):
    """The result of an audit. Members are identified by replica rank."""

    compared: int
    distrusted: list[int]
    """The members outside the majority, or all members if there is no majority."""

    @property
    def has_majority(self) -> bool:
        """True if there is a majority, so the distrusted members are known to be wrong."""
        return len(self.distrusted) < self.compared


def judge(work: Sequence[pb.ShardWork], tolerance: float) -> AuditVerdict:
    """Compare the fingerprints in ``work``. Gradients may differ by ``tolerance`` times their norm."""
    audited = [entry for entry in work if entry.fingerprints]
    fewest = everybody = [entry.replica_rank for entry in audited]
    # Agreement within a tolerance is not transitive, so use the member that the fewest others disagree with.
    for witness in audited:
        others = [entry.replica_rank for entry in audited if _differing_ranks(entry, witness, tolerance)]
        if not (fewest := min(fewest, others, key=len)):
            break
    return AuditVerdict(len(audited), fewest if 2 * len(fewest) < len(audited) else everybody)


def suspect_ranks(
    work: Sequence[pb.ShardWork], verdict: AuditVerdict, member: int, tolerance: float
) -> list[int]:
    """Return the group ranks in which the outvoted ``member`` differs from some member of the majority."""
    own = next(entry for entry in work if entry.replica_rank == member)
    trusted = [entry for entry in work if entry.replica_rank not in verdict.distrusted]
    return sorted({rank for entry in trusted for rank in _differing_ranks(own, entry, tolerance)})


def _differing_ranks(first: pb.ShardWork, other: pb.ShardWork, tolerance: float) -> list[int]:
    pairs = zip(first.fingerprints, other.fingerprints, strict=False)
    return [
        rank for rank, (a, b) in enumerate(pairs) if a.digest != b.digest and not _is_near(a, b, tolerance)
    ]


def _is_near(a: pb.Fingerprint, b: pb.Fingerprint, tolerance: float) -> bool:
    distance = math.hypot(*(x - y for x, y in zip(a.sketch, b.sketch, strict=False)))
    return distance < tolerance * min(a.norm, b.norm)
