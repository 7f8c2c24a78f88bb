"""Compares a returning group's computation with that of a group which has stayed (rule M29). Pure.

Equal weights do not show that two processes compute the same gradient. So a group that has missed steps is *unproven*, and its
gradient does not count. A commit names one micro-batch of the next step. A proven group, the *witness*, computes it as part of its
own work. The unproven group computes it several times, and the spread of its results is the noise within a process.
After a difference, a second proven group computes the micro-batch too, which shows the noise between processes.

``judge_proofs`` evaluates the results in a round. ``order_proof`` and ``with_second_witness`` plan the next comparison.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto
from itertools import combinations
from typing import NamedTuple

from torchft_plus.core.manager.protocol import gradient_check as check
from torchft_plus.core.manager.protocol.gradient_check import (
    HIDES_THE_ANSWER,
    LEAST_TOLERANCE,
    NOISE_FACTOR,
    Grade,
    Rules,
)
from torchft_plus.pb import peer_pb2 as pb

REPEATS = 2
THOROUGH_REPEATS = 8
"""After a difference. Two results may be equal by chance, as they are half of the time if one coin flip decides them."""
MAX_TRIES = 4
"""A group is admitted with a reservation if this many steps had nothing to compare."""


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
    """They differ for the first time, or may drift, so the group tries again more thoroughly."""
    FAILED = "failed"
    UNREPEATABLE = "unrepeatable"
    """OTHER_DATA, which the group's user does not accept."""
    CONTRADICTED = "contradicted"
    """DISPUTED, which the group's user does not accept."""

    @property
    def ends_group(self) -> bool:
        """Whether the group exits before it votes, and stays out."""
        return self in (Outcome.FAILED, Outcome.UNREPEATABLE, Outcome.CONTRADICTED)

    @property
    def admits(self) -> bool:
        """Whether the group's gradient counts from this round on."""
        return not (self.ends_group or self in (Outcome.PENDING, Outcome.DIFFERS))


class Gap(NamedTuple):
    """How far one kind of result is from the witness's. All values are shares of the largest norm."""

    distance: float
    noise: float
    tolerance: float

    @property
    def is_too_large(self) -> bool:
        """Whether neither noise nor rounding explains the distance."""
        return not self.distance <= self.tolerance  # Unlike ``>``, this also holds for NaN.


class Finding(NamedTuple):
    """The result for one unproven group. The other fields are set only if it was compared."""

    outcome: Outcome
    witness: pb.ShardWork | None = None
    gradient: Gap = Gap(0.0, 0.0, 0.0)
    buffers: Gap = Gap(0.0, 0.0, 0.0)
    between_groups: float = 0.0
    """The size of the difference between two witnesses, or 0 if there was only one."""

    @property
    def exceeds_spread(self) -> bool:
        """Whether the group is further from the witness than its own repeats explain."""
        return self.gradient.is_too_large or self.buffers.is_too_large


class Trust(Enum):
    """Whether a member's results can serve as the standard."""

    FULL = auto()
    CANARY = auto()
    DOUBTED = auto()
    """The audit of this round has outvoted it, or found no majority. It then ends, or is trusted in the next round."""


class InSyncMember(NamedTuple):
    """An in-sync member of the round."""

    work: pb.ShardWork
    version: int
    """The version of the program that it runs. Only members of the same version are compared."""
    missed_steps: int
    """The steps of the run that its process has missed. The fewer they are, the longer is its *history*."""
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

    microbatch: int
    witness: int
    repeats: Mapping[int, int]
    """How often the unproven members and a second witness compute the micro-batch, without counting it."""
    assignment: dict[int, list[int]]
    """The micro-batches of all members in that step."""

    @property
    def has_second_witness(self) -> bool:
        """Whether a member in ``repeats`` is proven. Only such a member computes the micro-batch just once."""
        return 1 in self.repeats.values()


# --- judging a round ----------------------------------------------------------------------------------------


def judge_proofs(members: Sequence[InSyncMember], rules: Rules) -> dict[int, Finding]:
    """Return a finding for each unproven member, by replica rank."""
    return {member.rank: _finding(member, members, rules) for member in members if not member.is_proven}


def kept_out(findings: Mapping[int, Finding]) -> Collection[int]:
    """Return the replica ranks whose gradients do not count in this round."""
    return {rank for rank, finding in findings.items() if not finding.outcome.admits}


def _finding(own: InSyncMember, members: Sequence[InSyncMember], rules: Rules) -> Finding:
    """Compare ``own`` with its witnesses, or decide whether it waits for some."""
    same_version = [member for member in members if member.version == own.version]
    peers = [member for member in same_version if member.may_witness]
    proven = [member for member in peers if member.is_proven]
    if not proven:
        # A member that the audit doubts may be a witness again in the next round, so nobody is admitted unchecked.
        if any(member.trust is Trust.DOUBTED for member in same_version):
            return Finding(Outcome.PENDING)
        has_other_version = any(member.is_proven for member in members)
        return Finding(_without_witness(own, peers, has_other_version))
    proof = own.work.proof
    witnesses = [member for member in proven if _has_result(member.work.proof, proof.shard)]
    if proof.results and witnesses:
        witnesses.sort(key=lambda member: member.missed_steps)
        return _compare(own, witnesses, rules)
    return Finding(Outcome.UNTESTED if proof.tries >= MAX_TRIES else Outcome.PENDING)


def _without_witness(own: InSyncMember, peers: Sequence[InSyncMember], has_other_version: bool) -> Outcome:
    """Admit ``own`` if no peer has a longer history. The admitted members become the witnesses of the others."""

    def seniority(member: InSyncMember) -> tuple[bool, int]:
        """Sort the members with which the run resumes first, and then those that have missed the fewest steps."""
        return member.work.proof.need != pb.Proof.RESUMED, member.missed_steps

    if any(seniority(member) < seniority(own) for member in peers):
        return Outcome.PENDING
    if has_other_version or own.work.proof.need == pb.Proof.RESUMED:
        return Outcome.EXEMPT
    return Outcome.UNTESTED


def _has_result(proof: pb.Proof, microbatch: int) -> bool:
    """Return whether ``proof`` has a finite gradient for ``microbatch``."""
    if not proof.results or proof.shard != microbatch:
        return False
    return proof.results[0].batches > 0 and math.isfinite(proof.results[0].gradient.norm)


def _compare(own: InSyncMember, witnesses: Sequence[InSyncMember], rules: Rules) -> Finding:
    """Compare the results of ``own`` with the first witness's. Any other witness only shows the noise."""
    proof = own.work.proof
    witness = witnesses[0]
    theirs = witness.work.proof.results[0]
    found = Finding(
        Outcome.PENDING,
        witness=witness.work,
        gradient=_gap([result.gradient for result in proof.results], theirs.gradient, rules.tolerance),
        buffers=_gap([result.buffers for result in proof.results], theirs.buffers, rules.tolerance),
        between_groups=_noise_between_witnesses([member.work.proof.results[0] for member in witnesses]),
    )
    outcome = _outcome(proof, theirs, found, rules)
    # After the second difference, a witness with the shorter history may be the wrong one.
    if outcome is Outcome.DIFFERS and proof.need == pb.Proof.DIFFERED:
        outcome = Outcome.DISPUTED if witness.missed_steps > own.missed_steps else Outcome.FAILED
    if outcome is Outcome.DISPUTED and not proof.accepts_dispute:
        outcome = Outcome.CONTRADICTED
    elif outcome is Outcome.OTHER_DATA and not proof.accepts_other_data:
        outcome = Outcome.UNREPEATABLE
    return found._replace(outcome=outcome)


def _outcome(proof: pb.Proof, theirs: pb.TurnResult, found: Finding, rules: Rules) -> Outcome:
    """Classify the gaps in ``found``. A first comparison is strict, because DIFFERS then only repeats it."""
    results = proof.results
    is_first_comparison = proof.need != pb.Proof.DIFFERED
    if not math.isfinite(found.gradient.distance + found.buffers.distance):
        return Outcome.DIFFERS
    if found.exceeds_spread and reads_other_data(results, theirs):
        if any(result.data_varies for result in (theirs, *results)):
            return Outcome.OTHER_DATA
        return Outcome.DIFFERS
    within = _outcome_within_spread(results, found, rules.tolerance)
    if is_first_comparison and within is Outcome.PASSED and _may_drift(results, theirs, found, rules):
        return Outcome.DIFFERS
    if not found.exceeds_spread:
        return within
    # Other rounding may send a token to an expert that had none, but hardly to the same one in two steps.
    unshared = one_sided(results, theirs)
    if is_first_comparison and unshared:
        return Outcome.DIFFERS
    if any(index in proof.one_sided for index in unshared):
        return Outcome.DIFFERS
    grade = min(check.grade(difference(result, theirs), found.between_groups, theirs) for result in results)
    if grade is Grade.SAME and rules.allows_rounding:
        return within
    if is_first_comparison or grade is Grade.FAR:
        return Outcome.DIFFERS
    return Outcome.NOISY if grade is Grade.NOISY else Outcome.NEAR


def _outcome_within_spread(results: Sequence[pb.TurnResult], found: Finding, tolerance: float) -> Outcome:
    """Classify results that agree with the witness's, by how much that agreement is worth."""
    spread = NOISE_FACTOR * max(found.gradient.noise, found.buffers.noise)
    gradients = [result.gradient.bins for result in results]
    drifts = any(result.drifts for result in results) or check.is_drifting(gradients)
    if drifts and spread > max(LEAST_TOLERANCE, tolerance):
        return Outcome.DRIFTS
    if spread <= max(HIDES_THE_ANSWER, tolerance):
        return Outcome.PASSED
    batches_vary = len({result.data for result in results}) > 1
    return Outcome.OTHER_DATA if batches_vary else Outcome.NOISY


def _may_drift(results: Sequence[pb.TurnResult], theirs: pb.TurnResult, found: Finding, rules: Rules) -> bool:
    """Return whether the repeats and the witness's result together suggest a drift. Two repeats alone cannot."""
    if found.gradient.noise <= max(LEAST_TOLERANCE, theirs.gradient.resolution, rules.tolerance):
        return False
    return check.is_in_line(results[0].gradient.bins, results[-1].gradient.bins, theirs.gradient.bins)


# --- measuring differences ----------------------------------------------------------------------------------


def difference(ours: pb.TurnResult, theirs: pb.TurnResult) -> check.Difference:
    """Return how far two results are apart."""
    buffers = _gap([ours.buffers], theirs.buffers, 0.0).distance
    return check.Difference(
        max(_gap([ours.gradient], theirs.gradient, 0.0).distance, buffers),
        norms=max(
            check.relative_distance([ours.gradient.norm], [theirs.gradient.norm]),
            check.relative_distance(ours.norms, theirs.norms),
        ),
        forward=max(buffers, check.relative_distance([ours.loss], [theirs.loss])),
    )


def one_sided(results: Sequence[pb.TurnResult], theirs: pb.TurnResult) -> list[int]:
    """Return the indices of the parameters that have a gradient either in all ``results`` or in ``theirs``."""
    rows = zip(theirs.norms, *(result.norms for result in results), strict=False)
    return [
        index
        for index, (their_norm, *own_norms) in enumerate(rows)
        if all(bool(norm) != bool(their_norm) for norm in own_norms)
    ]


def reads_other_data(results: Sequence[pb.TurnResult], theirs: pb.TurnResult) -> bool:
    """Return whether none of ``results`` is for the batches that the witness has read."""
    return all(result.data != theirs.data for result in results)


def _gap(own: Sequence[pb.Sketch], theirs: pb.Sketch, tolerance: float) -> Gap:
    """Measure how far the nearest of the repeats in ``own`` is from ``theirs``, and how far they are apart."""
    if not all(math.isfinite(sketch.norm) for sketch in (*own, theirs)):
        return Gap(math.inf, 0.0, 0.0)
    norm = max(sketch.norm for sketch in (*own, theirs)) or 1.0
    among_repeats = [check.distance(one.bins, other.bins) for one, other in combinations(own, 2)]
    noise = max(among_repeats, default=0.0) / norm
    distance = min(check.distance(sketch.bins, theirs.bins) for sketch in own) / norm
    return Gap(distance, noise, max(NOISE_FACTOR * noise, LEAST_TOLERANCE, theirs.resolution, tolerance))


def _noise_between_witnesses(witnessed: Sequence[pb.TurnResult]) -> float:
    """Return how close another witness with the same batches comes to the first, or 0 if there is none."""
    first = witnessed[0]
    sizes = [difference(other, first).size for other in witnessed[1:] if other.data == first.data]
    return min(filter(math.isfinite, sizes), default=0.0)


# --- planning the next step ---------------------------------------------------------------------------------


def order_proof(
    policy: pb.BatchPolicy,
    members: Sequence[InSyncMember],
    findings: Mapping[int, Finding],
    assignment: Mapping[int, Sequence[int]],
) -> Order | None:
    """Choose the micro-batch that the next step compares, or return None if there is nothing to compare.

    Args:
        policy: The run's batch policy.
        members, findings: Those of the round that is committed.
        assignment: The micro-batches of each member in the next step.
    """
    out = kept_out(findings)
    unproven = [member for member in members if member.rank in out]
    if not unproven:
        return None
    version = unproven[0].version  # A step has one witness, so members of other versions wait.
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
        and member.rank in assignment
    ]
    return _choose_microbatch(policy, witnesses, repeats, assignment)


def _has_differed(member: InSyncMember, finding: Finding) -> bool:
    return finding.outcome is Outcome.DIFFERS or member.work.proof.need == pb.Proof.DIFFERED


def _choose_microbatch(
    policy: pb.BatchPolicy,
    witnesses: Sequence[InSyncMember],
    repeats: Mapping[int, int],
    assignment: Mapping[int, Sequence[int]],
) -> Order | None:
    """Choose a micro-batch and one of ``witnesses``, which are in the order of preference."""
    changed = {rank: list(microbatches) for rank, microbatches in assignment.items()}
    most = policy.max_micro_batches or policy.shards
    # The micro-batches that the unproven members are about to get, each with its receiver.
    takers = {microbatch: rank for rank in repeats for microbatch in assignment.get(rank, ())}

    def give_to_witness(microbatch: int, witness: InSyncMember) -> Order:
        changed[takers[microbatch]].remove(microbatch)
        changed[witness.rank].append(microbatch)
        return Order(microbatch, witness.rank, repeats, changed)

    # The best choice is one of those, which then stays with its holder for one more step. Both members read only what
    # they would read anyway, and the holder computes one micro-batch more than without the comparison.
    for witness in witnesses:
        given = [microbatch for microbatch in witness.work.shards if microbatch in takers]
        if given and len(assignment[witness.rank]) < most:
            return give_to_witness(given[0], witness)
    # Otherwise the unproven members read a micro-batch that a witness computes anyway.
    for witness in witnesses:
        if assignment[witness.rank]:
            return Order(assignment[witness.rank][-1], witness.rank, repeats, changed)
    # All witnesses are spares, so one of them gets a micro-batch for this step.
    if witnesses and takers:
        return give_to_witness(min(takers), witnesses[0])
    return None


def with_second_witness(order: Order, policy: pb.BatchPolicy, members: Sequence[InSyncMember]) -> Order:
    """After a difference, let the other proven member with the longest history compute the micro-batch once."""
    if THOROUGH_REPEATS not in order.repeats.values():
        return order
    version = next(member.version for member in members if member.rank == order.witness)
    for member in sorted(members, key=lambda member: member.missed_steps):
        if member.rank == order.witness or member.rank not in order.assignment:
            continue
        if policy.proves_idle and order.assignment[member.rank]:
            continue  # Its scalars would include the repeated batch.
        if member.version == version and member.is_proven and member.may_witness:
            return order._replace(repeats={**order.repeats, member.rank: 1})
    return order
