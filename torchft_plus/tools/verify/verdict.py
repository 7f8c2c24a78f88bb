"""Turns the differences between the runs into a verdict. Pure.

A failure changes the order of floating-point sums, and training amplifies that by an amount that depends on the model. No
fixed tolerance fits, so anything above a few rounding errors is judged against a *control*: a third run without kills, whose
gradients are perturbed by a rounding error.

A checkpoint and log points that were lost with a killed writer are listed, and do not make a script unsafe. A script
that starts from step 0 after a kill of all groups is safe too, and the report says that nothing was resumed.
"""

from __future__ import annotations

import math
import posixpath
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from enum import IntEnum

from lighthouse.common.reservations import Code
from lighthouse.history.units import count_of, first_few
from torchft_plus.core.launch.compared.results import Finding
from torchft_plus.core.process.verify_orders import ALL
from torchft_plus.tools.verify.claims import LEFT_OUT, ONLY_FAILURES, accepted_causes, known_differences
from torchft_plus.tools.verify.compare import Difference, distance
from torchft_plus.tools.verify.plan import steps_wanted
from torchft_plus.tools.verify.record import Record
from torchft_plus.tools.verify.stock import Findings, differing_weights

_MARGIN = 10
"""A difference of up to this many times the control's is attributed to rounding."""
_CLEAR = 1e-2
"""An unexplained difference below this may still be a rare rounding event, such as a ReLU that has switched."""
_NOISY_WEIGHTS = 0.05
_NOISY_TENSOR = 0.5
_NOISY_NUMBER = 0.02
"""A control that differs by more than these shows that the runs cannot be compared."""
_SAME_WEIGHTS = 1e-3
"""Trained weights count as the same if they differ by less than this share of what training has changed."""
_MOST_LINES = 12

_FIX_STATE = (
    "The trained weights are the same, so these tensors are state that a restarted group does not receive, such as an EMA."
    " Register it: pass it to prepare() or accelerator.register_for_checkpointing(), or keep it in the model or in a"
    " callback's state."
)
_FIX_WEIGHTS = (
    "Training itself depends on something that a restart resets: a step counter or schedule of the script's own, a random"
    " generator, or unregistered state. Derive it from the run's step, or register it."
)
_FIX_COUNTER = (
    "A counter of the script's own starts again in a restarted group. Count, name and schedule by the run's step"
    " (step.number, manager.current_step() or accelerator.completed_steps), and register other values that you keep."
)
_FIX_WRITER = "The writer changes during a run, so ask each time whether this process is the main one."
_FIX_CURVE = (
    "A value that one group computes, such as its last loss or TRL's rewards, depends on who is the writer."
    " Log the job's value (step.add and step.sums, or manager.average_scalars), or leave it out with --ignore."
)
_FIX_ROUNDING = (
    "Set fault_tolerance.exact_sums = true, with which a safe run is equal bit for bit, or accept differences of this size"
    " with --tolerance."
)
_FIX_ELASTIC = 'Remove batch = "elastic", on_death = "skip" and max_micro_batches. A script must also pass its loader to prepare().'
_NO_COMMON_TENSOR = (
    "weights: the two jobs save no tensor under the same name. Let both save the model to the same file"
)


class Outcome(IntEnum):
    """The exit status of ``verify``."""

    SAFE = 0
    UNSAFE = 1
    NOT_DETERMINISTIC = 3
    ELASTIC = 4
    INCONCLUSIVE = 5
    LOGS_DIFFER = 6
    NOT_STOCK = 7
    NEAR_A_LIMIT = 8

    def finding(self, equals_stock: bool) -> Finding | None:
        """Return what later launches should know. ``equals_stock``: the steps were fully compared, and are equal."""
        if self is Outcome.NOT_STOCK:
            return Finding.DIFFERENT
        if self is Outcome.UNSAFE:
            return Finding.FAILED
        has_passed = self in (Outcome.SAFE, Outcome.LOGS_DIFFER, Outcome.NEAR_A_LIMIT)
        return Finding.SAME if has_passed and equals_stock else None


@dataclass(slots=True)
class Comparison:
    """How the output of a run differs from the undisturbed run's, and how much of it was compared."""

    differences: list[Difference] = field(default_factory=list[Difference])
    files: int = 0
    tensors: int = 0
    curves: int = 0
    has_late_tensors: bool = False
    """Some of the tensors were written after all groups had been killed."""
    unreadable: dict[str, str] = field(default_factory=dict[str, str])
    """Files whose bytes differ and that could not be read, with the reason."""
    lost: list[str] = field(default_factory=list[str])
    """Files that were left out because their save was killed."""


@dataclass(frozen=True, slots=True)
class Evidence:
    """All that is known so far."""

    groups: Sequence[str]
    undisturbed: Record
    killed: Record
    comparison: Comparison
    control: Record | None = None
    control_comparison: Comparison = field(default_factory=Comparison)
    tolerance: float = 0.0
    """The user's, for all floating-point values."""


@dataclass(frozen=True, slots=True)
class VerifyVerdict:
    """The outcome, with its explanation."""

    outcome: Outcome
    headline: str
    differences: Sequence[Difference] = ()
    advice: Sequence[str] = ()
    not_covered: Sequence[str] = ()
    equals_stock: bool = False
    """All steps and the weights were compared with the stock job's, and nothing differs."""

    def lines(self) -> list[str]:
        """Return the report. The last line is the verdict."""
        source = "from the stock job" if self.outcome is Outcome.NOT_STOCK else "after the kills"
        sections = {
            f"Differences {source}:": _list_differences(self.differences),
            "Not covered:": self.not_covered,
            "What to do:": self.advice,
        }
        lines = [
            line for title, body in sections.items() if body for line in (title, *(f"  {x}" for x in body))
        ]
        return [*lines, f"{self.outcome.name.replace('_', ' ').capitalize()}: {self.headline}."]


def judge_undisturbed(record: Record, files: int) -> VerifyVerdict | None:
    """Return a verdict if the undisturbed run leaves nothing to test."""
    if record.halted_for:
        return VerifyVerdict(Outcome.NOT_STOCK, f"the run stops without any kill: {record.failure}")
    if not record.commit_times_s and (not record.failure or "without a committed step" in record.failure):
        advice = (
            "If it has resumed from the end of an earlier run, hide that run's folder with --output PATH."
        )
        return VerifyVerdict(
            Outcome.INCONCLUSIVE, "the command took no training step through a Manager", advice=[advice]
        )
    if record.failure:
        return VerifyVerdict(Outcome.INCONCLUSIVE, f"the command fails without any kill: {record.failure}")
    if record.unaccepted:
        found = known_differences(record.unaccepted, record.reservations)
        return VerifyVerdict(Outcome.NOT_STOCK, f"the run has a known difference without any kill: {found}")
    if not files:
        return VerifyVerdict(
            Outcome.INCONCLUSIVE, "the command saved no tensors to compare", advice=[_how_to_save(record)]
        )
    return None


def needs_control(evidence: Evidence) -> bool:
    """Return whether the verdict depends on a third run."""
    if evidence.killed.failure:
        return False
    return bool(
        _not_from_short_steps(evidence) if evidence.killed.short_steps else _beyond_tolerance(evidence)
    )


def judge(evidence: Evidence) -> VerifyVerdict:
    """Return the verdict. ``evidence`` has a control if ``needs_control`` says so."""
    verdict = _judge_outputs(evidence)
    killed = evidence.killed
    # verify kills a writer in its save, which must lose that checkpoint.
    unaccepted = [code for code in killed.unaccepted if code != Code.CHECKPOINTS_NOT_WRITTEN]
    if not unaccepted or verdict.outcome is Outcome.UNSAFE:
        return verdict
    found = known_differences(unaccepted, killed.reservations)
    return replace(
        verdict, outcome=Outcome.UNSAFE, headline=f"the run has a known difference after a kill: {found}"
    )


def _judge_outputs(evidence: Evidence) -> VerifyVerdict:
    killed = evidence.killed
    notes = _not_covered(evidence)
    if killed.failure:
        if not killed.landed:
            return VerifyVerdict(
                Outcome.INCONCLUSIVE, f"the second run failed before any kill: {killed.failure}"
            )
        if killed.halted_for:  # The reason includes the remedy.
            return VerifyVerdict(Outcome.UNSAFE, f"the run stops after a kill: {killed.failure}")
        advice = [
            "A restarted group runs the script from its start, beside the files written so far, and then skips to the run's"
            " step and epoch. Its own counters and lists start again, so use the run's step, or register them."
        ]
        return VerifyVerdict(Outcome.UNSAFE, f"the run fails after a kill: {killed.failure}", advice=advice)
    if evidence.control is not None and evidence.control.failure:
        headline = f"the runs differ, and a third one without kills failed: {evidence.control.failure}"
        return VerifyVerdict(Outcome.INCONCLUSIVE, headline, _beyond_tolerance(evidence), not_covered=notes)
    if verdict := _judge_control(evidence, notes):
        return verdict

    suspects = _not_from_short_steps(evidence) if killed.short_steps else _beyond_tolerance(evidence)
    unexplained, varying = _unexplained(suspects, evidence)
    if varying:
        notes.append(
            f"{_some(sorted({_name(difference) for difference in varying}))}: different in every run, also without kills"
        )
    is_clear = _is_exact(evidence) or any(difference.size >= _CLEAR for difference in unexplained)
    if unexplained and is_clear and all(map(_is_metric, unexplained)) and not killed.short_steps:
        rest = _judge_coverage(evidence, notes, varying)
        if rest.outcome is Outcome.SAFE:
            headline = (
                "the saved tensors and the file names match, but a failure changes these reported numbers"
            )
            return VerifyVerdict(Outcome.LOGS_DIFFER, headline, unexplained, [_FIX_CURVE], notes)
    if unexplained and is_clear and killed.landed:
        advice = _advice(unexplained, evidence)
        advice += [f"Batches were also skipped. {_FIX_ELASTIC}"] * bool(killed.short_steps)
        return VerifyVerdict(
            Outcome.UNSAFE, "a failure changes what the command writes", unexplained, advice, notes
        )
    if killed.short_steps:
        return _elastic(evidence, notes)
    if unexplained:
        advice = [_FIX_ROUNDING, *_advice(unexplained, evidence)]
        headline = "the differences are small, but larger than rounding errors were in a third run"
        return VerifyVerdict(Outcome.INCONCLUSIVE, headline, unexplained, advice, notes)
    return _judge_coverage(evidence, notes, varying)


def suspect_weights(against_stock: Comparison, tolerance: float) -> list[Difference]:
    """Return the weights that differ so much from the stock job's that a control must explain it."""
    return [one for one in differing_weights(against_stock.differences) if one.size > max(_CLEAR, tolerance)]


def stock_left_out(verdict: VerifyVerdict) -> VerifyVerdict:
    """Add that the user wants no comparison with the stock job."""
    return replace(verdict, headline=f"{verdict.headline}. This covers only failures, because {LEFT_OUT}")


def without_stock(verdict: VerifyVerdict, omission: str) -> VerifyVerdict:
    """Withdraw a pass. ``omission`` says which of the stock job's results were not compared, and why."""
    headline = (
        f"the run was not compared with the stock job's {omission}. {ONLY_FAILURES}."
        f" As for failures, {verdict.headline}"
    )
    return replace(verdict, outcome=Outcome.INCONCLUSIVE, headline=headline)


def with_stock(
    verdict: VerifyVerdict, findings: Findings, against_stock: Comparison, evidence: Evidence
) -> VerifyVerdict:
    """Add the comparison with the stock job. ``evidence`` has a control if there are ``suspect_weights``."""
    differences = list(findings.differences)
    notes = [*verdict.not_covered, *findings.not_covered]
    if findings.weights_are_comparable:
        differences += _unexplained(suspect_weights(against_stock, evidence.tolerance), evidence)[0]
    if differences:
        headline = (
            f"the run differs from the stock job under plain torchrun. As for failures, {verdict.headline}"
        )
        advice = [*findings.advice, *accepted_causes(evidence.undisturbed.reservations)]
        return VerifyVerdict(Outcome.NOT_STOCK, headline, differences, advice, notes)
    if not findings.weights_are_comparable:
        return without_stock(replace(verdict, not_covered=notes), findings.omission)
    unmatched = [one for one in against_stock.differences if one.key and one.size == math.inf]
    if findings.is_ported and (names := [_name(one) for one in unmatched if one.text != "is new"]):
        notes.append(f"the stock job's {_some(names)}: this job saves them in another form")
    if not against_stock.tensors:
        return without_stock(replace(verdict, not_covered=notes), _NO_COMMON_TENSOR)
    largest = max((one.size for one in differing_weights(against_stock.differences)), default=0.0)
    start = f"the stock job has the same {', '.join(findings.equal)}, and weights within {largest:.1e}"
    return replace(verdict, headline=f"{start}; {verdict.headline}", not_covered=notes, equals_stock=True)


def _judge_coverage(evidence: Evidence, notes: list[str], varying: list[Difference]) -> VerifyVerdict:
    comparison = evidence.comparison
    killed = evidence.killed
    returned = {landed.group for landed in killed.landed if landed.returned}
    if len(evidence.groups) == 1 and ALL in returned:
        returned.update(evidence.groups)
    if spared := [name for name in evidence.groups if name not in returned]:
        steps = killed.last_step - killed.first_step
        advice = f"Let it train for at least {max(2 * steps, steps_wanted(len(evidence.groups)))} steps."
        headline = (
            f"the run ended after {steps} steps, before {_some(spared)} had been killed and had trained again"
        )
        return VerifyVerdict(Outcome.INCONCLUSIVE, headline, advice=[advice], not_covered=notes)
    if killed.autosaves and _started_over(killed):
        headline = "all groups started again from their first step, although the run has an autosave"
        advice = "The logs of the second run say why no autosave was written or loaded."
        return VerifyVerdict(Outcome.INCONCLUSIVE, headline, advice=[advice], not_covered=notes)
    if not comparison.has_late_tensors:
        headline = "no tensors that a restarted group has saved could be compared"
        return VerifyVerdict(Outcome.INCONCLUSIVE, headline, advice=[_how_to_save(killed)], not_covered=notes)
    if evidence.control and not evidence.tolerance:
        trained = _weights_distance(evidence.undisturbed, killed) or 0.0
        if trained > _NOISY_WEIGHTS:
            headline = f"rounding errors may explain the differences, but they are {trained:.0%} of what training changed"
            return VerifyVerdict(
                Outcome.INCONCLUSIVE, headline, _beyond_tolerance(evidence), [_FIX_ROUNDING], notes
            )
    sizes = [
        difference.size
        for difference in comparison.differences
        if difference.kind == "tensor" and difference not in varying
    ]
    closeness = f"up to rounding (at most {max(sizes):.1e} of a tensor's norm)" if sizes else "bit for bit"
    if sizes and evidence.tolerance:
        closeness = closeness.replace("up to rounding", "within the tolerance")
    headline = (
        f"after {count_of(len(killed.landed), 'kill')} in {killed.last_step - killed.first_step} steps,"
        f" {count_of(comparison.files, 'file')} with {count_of(comparison.tensors, 'tensor')} and"
        f" {count_of(comparison.curves, 'curve')} were compared, and match the undisturbed run. The tensors are equal {closeness}"
    )
    headline += ". See above for what was not covered" * bool(notes)
    return VerifyVerdict(Outcome.SAFE, headline, not_covered=notes)


def _started_over(killed: Record) -> bool:
    """Return whether a kill of all groups has cost all steps. The result is then right, but nothing was resumed."""
    return any(landed.resumed_step == killed.first_step for landed in killed.landed)


def _judge_control(evidence: Evidence, notes: list[str]) -> VerifyVerdict | None:
    if evidence.control is None:
        return None
    undisturbed = evidence.undisturbed
    control = evidence.control
    limit = 0.0 if _is_exact(evidence) else _NOISY_TENSOR
    noisy = [
        difference
        for difference in evidence.control_comparison.differences
        if difference.kind == "tensor" and difference.size > limit
    ]
    has_same_weights = (_weights_distance(undisturbed, control) or 0.0) <= _NOISY_WEIGHTS
    if has_same_weights and not noisy and undisturbed.last_step == control.last_step:
        return None
    if undisturbed.first_weights != control.first_weights:
        advice = "The initial weights differ: seed the generators before the model is built."
    else:
        advice = (
            "Seed every random generator, and use deterministic kernels. If training only amplifies rounding errors, set"
            " fault_tolerance.exact_sums = true or lower --steps."
        )
    where = f" in {_some(sorted({difference.file for difference in noisy}))}" if noisy else ""
    headline = f"two runs without kills also differ{where}, so the effect of a kill cannot be judged"
    return VerifyVerdict(Outcome.NOT_DETERMINISTIC, headline, _beyond_tolerance(evidence), [advice], notes)


def _elastic(evidence: Evidence, notes: list[str]) -> VerifyVerdict:
    steps = count_of(evidence.killed.short_steps, "sync" if evidence.killed.windowed else "step")
    if evidence.killed.windowed:
        cause = "DiLoCo and LocalSGD continue without a group that is down"
        advice = []
    else:
        cause = 'with batch="elastic" or short steps, the batches of a group that is down are skipped'
        advice = [f"{_FIX_ELASTIC} Then verify again: this difference can hide others."]
    headline = f"{cause}, as in {steps} here. The result depends on failures"
    return VerifyVerdict(Outcome.ELASTIC, headline, _beyond_tolerance(evidence), advice, notes)


# --- which differences count ---


def _is_metric(difference: Difference) -> bool:
    """Return whether this is a logged value at the right step, or a floating-point number in a report."""
    return difference.kind == "curve" or (
        difference.kind == "value" and difference.size < math.inf and difference.file.endswith(".json")
    )


def _is_exact(evidence: Evidence) -> bool:
    return evidence.undisturbed.exact and not evidence.tolerance


def _beyond_tolerance(evidence: Evidence) -> list[Difference]:
    found = [
        difference
        for difference in evidence.comparison.differences
        if difference.size > max(difference.tolerance, evidence.tolerance)
        or (difference.kind == "tensor" and _is_exact(evidence))
    ]
    expected = evidence.undisturbed.last_step
    taken = evidence.killed.last_step
    if expected != taken:
        found.insert(0, Difference("the run", "", "value", f"ends after step {taken} instead of {expected}"))
    return found


def _not_from_short_steps(evidence: Evidence) -> list[Difference]:
    """Return the saved weights that differ so much more than the trained ones that skipped batches cannot be the cause."""
    trained = _weights_distance(evidence.undisturbed, evidence.killed)
    if trained is None or trained > _SAME_WEIGHTS:
        return []
    tensors = [
        difference
        for difference in _beyond_tolerance(evidence)
        if difference.kind == "tensor" and not difference.family
    ]
    return [difference for difference in tensors if difference.size > 100 * _SAME_WEIGHTS]


def _unexplained(suspects: list[Difference], evidence: Evidence) -> tuple[list[Difference], list[Difference]]:
    """Return the differences that the control does not explain, and those that it shows to vary by themselves."""
    noise: dict[tuple[str, str], float] = {}
    peers: dict[tuple[str, str, str], list[float]] = {}
    for difference in evidence.control_comparison.differences:
        noise[_place(difference)] = max(difference.size, noise.get(_place(difference), 0.0))
        if difference.size <= (_NOISY_TENSOR if difference.kind == "tensor" else _NOISY_NUMBER):
            peers.setdefault((difference.file, difference.kind, difference.family), []).append(
                difference.size
            )
    unexplained: list[Difference] = []
    varying: list[Difference] = []
    for difference in suspects:
        # Whether a few numbers meet a rounding error is a matter of chance, so their peers count too.
        sizes = sorted(peers.get((difference.file, difference.kind, difference.family), [0.0]))
        level = max(noise.get(_place(difference), 0.0), sizes[len(sizes) // 2])
        if difference.kind != "tensor" and level > _NOISY_NUMBER:
            varying.append(difference)
        elif difference.size > min(_MARGIN * level, max(_NOISY_TENSOR, 2 * level)):
            unexplained.append(difference)
    return unexplained, varying


def _place(difference: Difference) -> tuple[str, str]:
    """Files with random names never match, so they are identified by their folder and type."""
    if difference.kind in ("missing", "extra"):
        return posixpath.dirname(difference.file), f"*{posixpath.splitext(difference.file)[1]}"
    return difference.file, difference.key


def _weights_distance(ours: Record, theirs: Record) -> float | None:
    """Return how the trained weights differ, relative to what training has changed, or None if that is unknown."""
    if not ours.first_weights or not len(ours.first_weights) == len(ours.last_weights) == len(
        theirs.last_weights
    ):
        return None
    return distance(ours.last_weights, theirs.last_weights, ours.first_weights)


# --- wording ---


def _advice(differences: list[Difference], evidence: Evidence) -> list[str]:
    kinds = {difference.kind for difference in differences}
    trained = _weights_distance(evidence.undisturbed, evidence.killed)
    noise = _weights_distance(evidence.undisturbed, evidence.control) if evidence.control else None
    is_same = trained is not None and trained <= max(_SAME_WEIGHTS, _MARGIN * (noise or 0.0))
    is_mislabelled = bool(kinds & {"missing", "extra", "value", "points"})
    advice = [_FIX_COUNTER] * is_mislabelled + [_FIX_WRITER] * bool(kinds & {"missing", "points"})
    if "tensor" in kinds:
        advice.append(_FIX_STATE if is_same else _FIX_WEIGHTS)
        if is_same and not is_mislabelled and len({difference.file for difference in differences}) > 1:
            advice.append(f"Or a checkpoint holds another step than its name says. {_FIX_COUNTER}")
    if "curve" in kinds and (is_same or "tensor" not in kinds):
        advice.append(_FIX_CURVE)
    return advice


def _not_covered(evidence: Evidence) -> list[str]:
    undisturbed = evidence.undisturbed
    killed = evidence.killed
    comparison = evidence.comparison
    notes: list[str] = []
    if undisturbed.first_step:
        notes.append(
            f"steps up to {undisturbed.first_step}: the runs resumed there (--output hides a checkpoint)"
        )
    if undisturbed.stopped:
        notes.append(
            f"the final save: the script was stopped after step {undisturbed.last_step}. {_how_to_save(undisturbed)}"
        )
    elif undisturbed.cut_off:
        notes.append(
            f"steps after {undisturbed.last_step}, and how the script ends its loop: training was cut off there"
        )
    if not any(kill.group == ALL for kill in killed.planned):
        notes.append("a kill of all groups: the run has no autosave")
    elif _started_over(killed):
        notes.append(
            f"resuming: after the kill of all groups, the run started again from step {killed.first_step}"
        )
    if len(evidence.groups) == 1:
        notes.append("a kill during a save, and recovery from another group: they need two groups")
    elif not any(not kill.group for kill in killed.planned):
        why = (
            "no save came early enough, so save earlier or train longer"
            if undisturbed.saves
            else "the script saved nothing through this package"
        )
        notes.append(f"a kill during a save: {why}")
    for kill in killed.planned:
        landed = next((candidate for candidate in killed.landed if candidate.kill == kill), None)
        what = f"the kill of {kill.group} after step" if kill.group else "the kill during the save of step"
        if landed is None or not (landed.returned or kill.last):
            notes.append(
                f"{what} {kill.step}: {'the group did not return' if landed else 'it did not happen'}"
            )
    if comparison.lost:
        notes.append(f"{_some(comparison.lost)}: affected by the save that was killed")
    for reason in dict.fromkeys(comparison.unreadable.values()):
        notes.append(
            f"{_some([name for name, why in comparison.unreadable.items() if why == reason])}: {reason}"
        )
    if sets := sorted(
        {difference.key for difference in comparison.differences if difference.kind == "order"}
    ):
        notes.append(f"the order of the names in {_some(sets)}, which differs as that of a Python set does")
    excused = [difference for difference in comparison.differences if difference.tolerance == math.inf]
    lacking = {difference.file: difference for difference in excused if difference.kind == "points"}
    notes += [
        f"{_name(difference)} {difference.text}: lost with a killed writer" for difference in lacking.values()
    ]
    return notes


def _how_to_save(record: Record) -> str:
    if record.stopped:
        return "Shorten the run with its own arguments and pass --steps 0, or loop over loader.epochs() or manager.steps()"
    return "Save the model at the end with torch.save or as safetensors, outside the temporary folder"


def _list_differences(differences: Sequence[Difference]) -> list[str]:
    """Return one line for each file, about its largest difference."""
    by_file: dict[str, list[Difference]] = {}
    for difference in differences:
        by_file.setdefault(difference.file, []).append(difference)
    lines: list[str] = []
    for found in sorted(by_file.values(), key=lambda found: -max(difference.size for difference in found)):
        found.sort(key=lambda difference: -difference.size)
        others = f"; also {_some([difference.key for difference in found[1:]])}" if found[1:] else ""
        lines.append(f"{_name(found[0])} {found[0].text}{others}".rstrip())
    more = len(lines) - _MOST_LINES
    return lines[:_MOST_LINES] + [f"and {more} more files"] * (more > 0)


def _name(difference: Difference) -> str:
    return f"{difference.file}: {difference.key}" if difference.key else difference.file


def _some(names: Sequence[str]) -> str:
    return first_few(names, 3)
