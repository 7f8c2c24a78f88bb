"""One group's part in rule M29: the results in its blocks, and what it tells the user about its own proof. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from typing import NamedTuple

from lighthouse.common import policy
from lighthouse.common.reservations import Code, Reservation, warning_fields
from torchft_plus.core.manager.protocol.effects import Outbox
from torchft_plus.core.manager.protocol.gradient_check import Difference, Grade, grade
from torchft_plus.core.manager.protocol.proof import Finding, Outcome, difference, one_sided, reads_other_data
from torchft_plus.core.manager.protocol.replica import Replica
from torchft_plus.core.manager.protocol.short_lists import first_few
from torchft_plus.pb import peer_pb2 as pb

_NAMED = 3
_REGISTER = (
    "Register what the script has changed since training began, such as a counter or a schedule: "
    'manager.state.register_values("name", get_values, set_values)'
)
_SEED = "Seed its shuffle, and draw other random numbers from the global generators"
_DOUBTS = {
    Outcome.NOISY: (
        "the results for one batch vary by {noise}. Draw random numbers from the global generators, which are "
        "seeded for each batch"
    ),
    Outcome.OTHER_DATA: (
        "its gradient could not be checked, because the training data gives other batches each time it is read. "
        + _SEED
    ),
    Outcome.DRIFTS: (
        "its own results for one batch vary by {noise}, and each forward changes a value that they depend on. Keep that value "
        "in a persistent buffer"
    ),
    Outcome.NEAR: (
        "{difference}, which other kernels may explain. If they do, set audit_tolerance above that; otherwise register "
        "the script's state with manager.state.register_values"
    ),
    Outcome.DISPUTED: "{difference}, but that group has missed more steps. " + _REGISTER,
    Outcome.UNTESTED: "no other group that has trained had a gradient to compare with",
}
RESERVATIONS = {
    Outcome.NOISY: Reservation(Code.PROOF_NOISY, "a returning group's gradient was too noisy to be checked"),
    Outcome.OTHER_DATA: Reservation(
        Code.PROOF_OTHER_DATA,
        "a returning group read other batches, because the training data is not repeatable",
        is_known=True,
    ),
    Outcome.DRIFTS: Reservation(
        Code.PROOF_DRIFTS,
        "a returning group's gradient could not be checked, because each forward changes the model",
    ),
    Outcome.NEAR: Reservation(
        Code.PROOF_NEAR, "a returning group's gradient differed slightly from the others'"
    ),
    Outcome.DISPUTED: Reservation(
        Code.PROOF_DISPUTED, "a returning group's gradient differed from the others'"
    ),
    Outcome.UNTESTED: Reservation(Code.PROOF_UNTESTED, "a returning group's gradient could not be checked"),
}
DIFFERED_ONCE = Reservation(
    Code.PROOF_DISPUTED,
    "a returning group's gradient differed from the others' in one of two steps",
    is_guess=True,
)


class _FirstDifference(NamedTuple):
    """What a first comparison has found. It is kept until the second one."""

    text: str
    difference: Difference
    one_sided: Sequence[int]

    def is_explained_by(self, finding: Finding) -> bool:
        """Return whether a second comparison, which has passed, shows that the groups round differently enough."""
        if finding.witness is None or not finding.exceeds_spread:
            return False
        return grade(self.difference, finding.between_groups, finding.witness.proof.results[0]) <= Grade.NOISY


class ProofGate:
    """Follows this group's proof from step to step."""

    def __init__(self, replica: Replica, accepted: Collection[Code], out: Outbox) -> None:
        self._replica = replica
        self._accepted = accepted
        self._out = out
        # The committed steps since the group's return in which it has computed a micro-batch for a comparison. An
        # outcome other than PENDING or DIFFERS resets it.
        self._tries = 0
        # What differed in the last comparison. None unless the group's need is DIFFERED.
        self._first: _FirstDifference | None = None

    def fill(self, block: pb.ControlBlock, reports: Sequence[pb.RankPosted]) -> None:
        """Add this group's need and results to its ``block``, which has its work."""
        need = self._replica.proof_need
        first = reports[0].proof
        if need == pb.Proof.NONE and not first.results:
            return
        proof = block.work[0].proof
        proof.need = need
        proof.tries = self._tries
        proof.shard = first.shard
        results_by_repeat = zip(*(report.proof.results for report in reports), strict=False)
        proof.results.extend(map(_merged, results_by_repeat))
        if self._first is not None:
            proof.one_sided.extend(self._first.one_sided)
        block.unproven = need != pb.Proof.NONE
        if block.unproven:
            # All members must know whether this group's gradient may count, even if their own settings differ.
            proof.accepts_other_data = Code.PROOF_OTHER_DATA in self._accepted
            proof.accepts_dispute = Code.PROOF_DISPUTED in self._accepted

    def committed(self, finding: Finding, own: pb.Proof, names: Sequence[str], witness: str) -> None:
        """Apply what a committed round has found about this group, and warn if it is admitted with a doubt."""
        outcome = finding.outcome
        step = self._replica.head.step
        if own.results:
            self._tries += 1
        if outcome is Outcome.PENDING:
            return
        first = self._first
        self._first = None
        text = _describe(finding, own, names, witness)
        if outcome is Outcome.DIFFERS:
            self._replica.proof_need = pb.Proof.DIFFERED
            self._first = _first_difference(finding, own, f"in step {step} {text}")
        else:
            self._replica.proof_need = pb.Proof.NONE
            self._tries = 0
        if outcome is not Outcome.EXEMPT:
            self._log(finding, step, witness)
        if outcome in _DOUBTS:
            noise = _percent(max(finding.gradient.noise, finding.buffers.noise, finding.between_groups))
            self._warn(step, _DOUBTS[outcome].format(noise=noise, difference=text), RESERVATIONS[outcome])
        elif outcome is Outcome.PASSED and first is not None and not first.is_explained_by(finding):
            # The second comparison has passed, but nothing shows that the first difference was only rounding.
            self._warn(step, f"{first.text}. {_REGISTER}", DIFFERED_ONCE)

    def failed(self, finding: Finding, own: pb.Proof, names: Sequence[str], witness: str) -> str:
        """Log that this group has failed its proof, and return the error message."""
        step = self._replica.head.step + 1
        self._log(finding, step, witness)
        difference = _describe(finding, own, names, witness)
        advice = _REGISTER
        if finding.outcome is Outcome.UNREPEATABLE:
            difference = "the training data gave other batches each time it was read"
            advice = policy.refusal(Code.PROOF_OTHER_DATA, _SEED)
        elif finding.outcome is Outcome.CONTRADICTED:
            advice = policy.refusal(
                Code.PROOF_DISPUTED, f"{witness} has missed more steps, and may be the wrong one. {advice}"
            )
        elif _reads_other_data(finding, own):
            advice = (
                "Do not change the data or the order of its files during a run. If the script changes its dataset, "
                'register that: manager.state.register_values("name", get_values, set_values)'
            )
        return (
            f"this group has returned with the right weights, but in step {step}"
            f" {difference}. None of its gradients has counted, and it stays"
            f" out; the other groups continue. {advice}"
        )

    def _log(self, finding: Finding, step: int, witness: str) -> None:
        gap = finding.gradient
        distance = gap.distance if finding.witness is not None and math.isfinite(gap.distance) else None
        self._out.emit(
            "proof",
            step=step,
            outcome=finding.outcome.value,
            witness=witness,
            distance=distance,
            noise=max(gap.noise, finding.between_groups),
        )

    def _warn(self, step: int, doubt: str, reservation: Reservation) -> None:
        text = f"this group contributes again from step {step} on, although {doubt}"
        self._out.emit("warning", **warning_fields(text, reservation))


def _merged(ranks: Sequence[pb.TurnResult]) -> pb.TurnResult:
    """Return the result of the whole group. Each rank has its own signs, so the sum of their sketches is a sketch too."""
    merged = pb.TurnResult(norms=ranks[0].norms, on_accelerator=ranks[0].on_accelerator)
    for result in ranks:
        merged.batches += result.batches
        merged.data = (3 * merged.data + result.data) % 2**64
        merged.loss += result.loss
        merged.data_varies |= result.data_varies
        merged.low_precision |= result.low_precision
        merged.drifts |= result.drifts
    for whole, parts in (
        (merged.gradient, [result.gradient for result in ranks]),
        (merged.buffers, [result.buffers for result in ranks]),
    ):
        whole.bins.extend(map(sum, zip(*(part.bins for part in parts), strict=False)))
        whole.norm = math.hypot(*(part.norm for part in parts))
        whole.resolution = max(part.resolution for part in parts)
    return merged


def _reads_other_data(finding: Finding, own: pb.Proof) -> bool:
    return finding.witness is not None and reads_other_data(own.results, finding.witness.proof.results[0])


def _first_difference(finding: Finding, own: pb.Proof, text: str) -> _FirstDifference | None:
    """Return what to remember of a difference, or None if the comparison is only repeated to look for a drift."""
    if finding.witness is None or not finding.exceeds_spread:
        return None
    theirs = finding.witness.proof.results[0]
    found = Difference(math.inf) if _reads_other_data(finding, own) else difference(own.results[0], theirs)
    return _FirstDifference(text, found, one_sided(own.results, theirs))


def _describe(finding: Finding, own: pb.Proof, names: Sequence[str], witness: str) -> str:
    """Describe the earliest part of the computation that differs from the witness's, and its effect."""
    if finding.witness is None:
        return ""
    ours = own.results[0]
    theirs = finding.witness.proof.results[0]
    gap = finding.gradient
    if not gap.is_too_large:
        effect = f"its buffers differ by {_percent(finding.buffers.distance)}"
    elif math.isfinite(gap.distance):
        effect = f"its gradient{_parameters(ours, theirs, names, gap.tolerance)} differs by {_percent(gap.distance)}"
    else:
        effect = "its gradient is not finite"
    if _reads_other_data(finding, own):
        return f"its batch differs from the one that {witness} has read at the same position, and {effect}"
    if not math.isclose(ours.loss, theirs.loss, rel_tol=gap.tolerance):
        return (
            f"its loss for one batch is {ours.loss:.6g}, against {theirs.loss:.6g} in {witness}, and {effect}"
        )
    return f"it has computed the same batch as {witness}, and {effect}"


def _percent(share: float) -> str:
    return f"{100 * share:.3g} %"


def _parameters(ours: pb.TurnResult, theirs: pb.TurnResult, names: Sequence[str], tolerance: float) -> str:
    """Name the parameters whose gradients differ in norm, unless more than half do."""
    rows = list(zip(names, ours.norms, theirs.norms, strict=False))
    differing = [
        name for name, one, other in rows if not math.isclose(one, other, rel_tol=max(tolerance, 1e-4))
    ]
    missing = [name for name, one, other in rows if bool(one) != bool(other)]
    if missing:
        return f" of {first_few(missing, _NAMED, repr)}"
    if differing and 2 * len(differing) <= len(rows):
        return f" of {first_few(differing, _NAMED, repr)}"
    return ""
