"""Formats a run's summary as text. Pure."""

from __future__ import annotations

import statistics
from collections.abc import Sequence

from lighthouse.common import policy
from lighthouse.common.event_schema import Refusal
from lighthouse.common.reservations import Code, Concern, Reservation
from lighthouse.history.causes import cause_of, grouped, host_counts, manner_without_group
from lighthouse.history.digests import DigestVerdict, Divergence
from lighthouse.history.model_reservations import HEADING, SUSPICION_HEADING, heading_of
from lighthouse.history.record import Incident
from lighthouse.history.step_unit import StepUnit
from lighthouse.history.summary import NO_STEP_LOST, ExitCode, Summary
from lighthouse.history.timeline import Failure
from lighthouse.history.units import count_of, first_few, time_of_day

_IN_FULL = 8
"""With more failures than this, they are grouped by cause, and each gets one line instead of its timeline."""
_ROWS = 20
_OTHER_HEADINGS = {Concern.UNKNOWN: "Not classified", Concern.TIME: "Time and operation"}


def summary_lines(summary: Summary, is_over: bool = True, with_verdict: bool = True) -> list[str]:
    """Return the lines that the launcher prints at the end of a run.

    The verdict is omitted if the run is not over. Pass ``with_verdict=False`` for a run that was not meant to
    finish.
    """
    unit = StepUnit(summary.steps_per_commit)
    if summary.steps_wanted is None:
        steps = count_of(unit.steps(summary.steps), "step")
    else:
        steps = f"{unit.steps(summary.steps)} of {unit.steps(summary.steps_wanted)} steps"
    loss = f", loss {summary.loss:.4f}" if summary.loss is not None else ""
    unfinished = "so far" if not is_over else "NOT FINISHED" if with_verdict else "ended"
    unfinished = "stopped" if summary.stopped else unfinished
    state = (
        "finished" if is_over and summary.finished else f"{unfinished} ({summary.reason.removesuffix('.')})"
    )
    syncs = f" in {count_of(summary.steps, 'sync')}" if unit.is_sync else ""
    lines = [f"Run {state}: {steps} committed{syncs}{loss}, {summary.seconds:.1f} s."]
    if summary.is_refused_start:  # There was nothing to recover, lose or compare.
        return [*lines, _verdict_line(summary)] if is_over and with_verdict else lines
    lines += (
        _first_error_lines(summary, unit) if is_over and not (summary.finished or summary.stopped) else []
    )
    lines += [f"THE OUTPUT MAY BE MISSING: {summary.lost_output}."] * bool(summary.lost_output)
    lines += _total_loss_lines(summary.total_losses)
    if summary.ignored_checkpoint:
        remedy = "Unless that was damaged, make the script load it, or set fault_tolerance.autosave"
        lines.append(f"NOT RESUMED: {summary.ignored_checkpoint}. {remedy}.")
    if len(summary.failures) <= _IN_FULL:
        for number, failure in enumerate(summary.failures, 1):
            lines += _failure_lines(number, failure, unit, is_over)
    else:
        lines += _cause_lines(summary.failures, summary.failure_count)
        lines += _failure_table(summary.failures, summary.failure_count, unit)
    if count := summary.communicator_failure_count:
        lines.append(f"Communicator failures: {count}.")
    lines += [f"Stacks after {unit.name(hang.step)}: {hang.text}." for hang in summary.hangs[-_ROWS:]]
    lines += _stall_lines(summary, unit)
    lines += _incident_lines(summary.incidents, unit)
    lines += [
        f"The others waited {s:.1f} s for {name}, which is slow." for name, s in summary.stragglers.items()
    ]
    lines += [f"NOT INJECTED: {text}." for text in summary.missed_faults if is_over]
    if summary.stock_comparison is not None:
        lines += summary.stock_comparison.lines()
    if summary.expected_contributions:
        lines.append(
            f"Contributions missing from the syncs: {summary.missing_contributions} of {summary.expected_contributions}."
        )
    lines.append(_lost_line(summary, unit))
    lines += [
        f"  {replica_id}, {unit.name(step)}: {reason}"
        for replica_id, step, reason in summary.lost_steps[-_ROWS:]
    ]
    if summary.forked_steps:
        forked = ", ".join(str(unit.steps(step)) for step in summary.forked_steps[:10])
        noun = "step" if len(summary.forked_steps) == 1 else "steps"
        lines.append(f"TRAINING FORKED: more than one quorum committed {noun} {forked}.")
    for divergence in summary.divergences:
        lines += _divergence_lines(divergence, unit)
    lines.append(_digest_line(summary.digests, unit))
    is_in_last_line = is_over and summary.exit_code == ExitCode.GOOD
    has_trained = summary.steps or summary.total_losses  # A total loss sets the step back, possibly to 0.
    if with_verdict and has_trained and not is_in_last_line:
        lines += reservation_lines(summary.coded_reservations)
    # The groups commit one step to agree that they refuse an autosave, and never apply it.
    has_only_refused = summary.exit_code == ExitCode.REFUSED and summary.first_step == summary.steps - 1
    if (
        is_over
        and with_verdict
        and not (summary.finished or has_only_refused)
        and summary.saved_step is not None
        and (summary.steps or summary.saved_step)
    ):
        lines.append(_saved_line(summary, summary.saved_step, unit))
    return [*lines, _verdict_line(summary)] if is_over and with_verdict else lines


def reservation_lines(reservations: Sequence[Reservation]) -> list[str]:
    """Return a sentence each for the known differences of the model, the suspected ones, and the other concerns."""
    listed: dict[str, list[str]] = {
        heading: [] for heading in (HEADING, SUSPICION_HEADING, *_OTHER_HEADINGS.values())
    }
    for one in reservations:
        listed[_OTHER_HEADINGS.get(one.code.concerns) or heading_of(one)].append(str(one))
    return [f"{heading}: {'; '.join(texts)}." for heading, texts in listed.items() if texts]


def _first_error_lines(summary: Summary, unit: StepUnit) -> list[str]:
    """Name the error with which the last series of failures began. A single failure speaks for itself."""
    errors = [failure for failure in summary.failures if failure.message and not failure.injected]
    if len(summary.failures) < 2 or not errors:
        return []
    # An error is behind the run if its group has returned, and the run has got further than one more step.
    first = next(one for one in errors if not one.healed or one.step + 1 >= errors[-1].step)
    if first.message in summary.reason:
        return []
    return [f"First error: {first.what} after {unit.name(first.step)}: {first.message}"]


def _commits(unit: StepUnit) -> str:
    return "syncs" if unit.is_sync else "commits"


def _normal(unit: StepUnit) -> str:
    return "a normal window takes" if unit.is_sync else "a normal step takes"


def _lost_line(summary: Summary, unit: StepUnit) -> str:
    steps = "Inner steps" if unit.is_sync else "Steps"
    lost = unit.steps(summary.lost_step_count)
    if not summary.total_losses:
        return f"{steps} lost by survivors: {lost}."
    rolled_back = unit.steps(summary.rolled_back_step_count)
    amount = f"at least {rolled_back}" if rolled_back else "none known"
    return f"{steps} lost by total loss: {amount}." + (f" Also lost by survivors: {lost}." if lost else "")


def _saved_line(summary: Summary, saved: int, unit: StepUnit) -> str:
    if (
        summary.lost_folder == Refusal.FOLDER_TAKEN_OVER
    ):  # That launch may have pruned what this one has saved.
        return (
            "Another launch has taken over the checkpoint folder, so its verdict says which steps are saved."
        )
    if saved >= summary.steps:
        step = "further step" if summary.rolled_back_step_count else "step"
        return f"The checkpoint of {unit.name(saved)} is on disk, so no {step} is lost."
    if not saved:
        newest = "no checkpoint is known"
    elif saved == summary.first_step:  # Nothing shows whether the checkpoint of that step still exists.
        newest = f"no checkpoint is known since the run resumed from {unit.name(saved)}"
    else:
        newest = f"the newest known checkpoint is of {unit.name(saved)}"
    first = unit.steps(saved) + 1
    last = unit.steps(summary.steps)
    lost = f"step {last} is" if first == last else f"steps {first} to {last} are"
    return f"NOT SAVED: {newest}, so {lost} lost, unless the script has saved in its own way."


def _failure_lines(number: int, failure: Failure, unit: StepUnit, is_over: bool) -> list[str]:
    by = ", injected" if failure.injected else ""
    lines = [f"Failure {number}: {failure.what} after {unit.name(failure.step)}{by}."]
    lines += [f"  last message: {failure.message}"] if failure.message else []
    lines += _suspect_lines(failure, "  ")
    for moment in sorted(failure.moments, key=lambda m: m.after_s):
        note = f"  ({moment.detail})" if moment.detail else ""
        lines.append(f"  +{moment.after_s:8.3f} s  {moment.label}{note}")
    if failure.gap_s is not None:
        normal = (
            f"; {_normal(unit)} {failure.normal_step_s:.3f} s" if failure.normal_step_s is not None else ""
        )
        whose = "the other groups'" if any(moment.is_restart for moment in failure.moments) else "survivors'"
        lines.append(f"  {whose} longest gap between {_commits(unit)}: {failure.gap_s:.3f} s{normal}")
    if not (failure.healed or failure.failed_again or is_over):
        lines.append(f"  {failure.replica_id} has not contributed again yet")
    elif not failure.healed:
        end = "it failed again" if failure.failed_again else "the run ended"
        lines.append(f"  {failure.replica_id} had not contributed again when {end}")
    return lines


def _suspect_lines(failure: Failure, indent: str) -> list[str]:
    evidence = [f"evidence: {failure.evidence}"] if failure.evidence else []
    return [indent + text for text in (*evidence, *failure.repairs)]


def _omitted(count: int, noun: str) -> list[str]:
    return [f"({count_of(count, f'earlier {noun}')}: see summary.json.)"] if count > 0 else []


def _total_loss_lines(losses: Sequence[str]) -> list[str]:
    lines = [f"TOTAL LOSS: {text.removeprefix('total loss: ')}." for text in losses[-_IN_FULL:]]
    return [*lines, *_omitted(len(losses) - _IN_FULL, "one")]


def _cause_lines(failures: Sequence[Failure], count: int) -> list[str]:
    """Return the causes, each with its hosts and its last message. The one that occurred last comes last."""
    causes = sorted(grouped(failures, cause_of).values(), key=lambda alike: alike[-1].time)
    which = f"last {len(failures)} failures" if count > len(failures) else "failures"
    lines = [f"Causes of the {which}:"]
    for alike in causes[-_ROWS:]:
        last = alike[-1]
        hosts = first_few(host_counts(alike))
        lines.append(
            f"  {len(alike)} x {manner_without_group(last)}, last at {time_of_day(last.time)}; hosts: {hosts}"
        )
        lines += [f"    last message: {last.message}"] if last.message else []
    return [*lines, *_omitted(len(causes) - _ROWS, "cause")]


def _failure_table(failures: Sequence[Failure], count: int, unit: StepUnit) -> list[str]:
    """Return one line per failure, with times in seconds since the failure. summary.json has the full timelines."""
    last = f", the last {_ROWS}" if count > _ROWS else ""
    lines = [f"{count} failures{last} (seconds):", "  detected  gap    healed  what"]
    for failure in failures[-_ROWS:]:
        detected = failure.after("detected")
        healed = failure.after("joiner's first commit")
        cells = [_cell(detected), _cell(failure.gap_s), _cell(healed)]
        lines.append(
            f"  {cells[0]:8}  {cells[1]:5}  {cells[2]:6}  {failure.what} after {unit.name(failure.step)}"
        )
        lines += _suspect_lines(failure, "    ")
    gaps = [failure.gap_s for failure in failures if failure.gap_s is not None]
    normal = [failure.normal_step_s for failure in failures if failure.normal_step_s is not None]
    if gaps and normal:
        lines.append(
            f"  survivors' gap between {_commits(unit)}: median {statistics.median(gaps):.3f} s, longest {max(gaps):.3f} s;"
            f" {_normal(unit)} {statistics.median(normal):.3f} s"
        )
    return lines


def _stall_lines(summary: Summary, unit: StepUnit) -> list[str]:
    if not summary.stalls:
        return []
    return [f"Stalls of healthy groups: {summary.stall_count}. The longest:"] + [
        f"  {stall.seconds:.3f} s for step {unit.steps(stall.step)} ({_normal(unit)} {stall.normal_step_s:.3f} s):"
        f" {stall.cause or 'no group was absent'}"
        for stall in summary.stalls[:_IN_FULL]
    ]


def _incident_lines(incidents: Sequence[Incident], unit: StepUnit) -> list[str]:
    """Return a line for each, but only for the last few of a kind, whose texts may differ in a host or a number."""
    listed = [one for one in incidents if one.kind != "busy"]
    by_kind = grouped(listed, lambda one: one.kind)
    by_kind.pop("warning", None)  # Each has its own advice.
    omitted = {one.text for alike in by_kind.values() for one in alike[:-_ROWS]}
    lines = [_incident_line(one, unit) for one in listed if one.text not in omitted]
    return [*lines, *_omitted(len(omitted), "incident")]


def _incident_line(incident: Incident, unit: StepUnit) -> str:
    first = unit.steps(incident.first_step)
    last = unit.steps(incident.last_step)
    when = f"step {first}" if first == last else f"steps {first} to {last}"
    return f"{incident.count} x {incident.text} ({when})."


def _cell(seconds: float | None) -> str:
    return "-" if seconds is None else f"{seconds:.3f}"


def _divergence_lines(divergence: Divergence, unit: StepUnit) -> list[str]:
    lines = [f"REPLICAS DIFFERED: {divergence.reason}."]
    healed = dict(divergence.healed_steps)
    if divergence.outcome == "heal":
        for replica_id in divergence.condemned:
            outcome = (
                f"healed, in sync again at {unit.name(healed[replica_id])}"
                if replica_id in healed
                else "not healed"
            )
            lines.append(f"  {replica_id}: {outcome}")
    if divergence.outcome == "warn":
        lines.append('  the run continued, because fault_tolerance.on_divergence = "warn"')
    return lines


def _digest_line(digests: DigestVerdict, unit: StepUnit) -> str:
    if digests.unequal:
        return (
            f"REPLICAS DIFFER: {digests.unequal} of {count_of(digests.compared, 'digest')}"
            f" {'is' if digests.unequal == 1 else 'are'} unequal,"
            f" first at {unit.name(digests.first_unequal_step or 0)}."
        )
    # DiLoCo and LocalSGD log a digest of every sync by default, but only some of their checks.
    has_more_digests = unit.is_sync and digests.compared > digests.checked_commits
    if digests.checked_commits and not (digests.expected or has_more_digests):
        return (
            f"Digests: {count_of(digests.checked_commits, 'commit')} checked, all equal;"
            f" the last full check was at {unit.name(digests.last_full_check or 0)}."
        )
    if digests.compared:
        return f"Digests: {digests.compared} compared, all equal."
    if digests.expected:
        return (
            "NO DIGESTS COMPARED although fault_tolerance.digest_every is set: the replicas are unverified."
        )
    return "Digests: no comparison was logged (set fault_tolerance.digest_every to log them)."


def _good_verdict(summary: Summary) -> str:
    reservations = summary.coded_reservations
    concerns = {one.code.concerns for one in reservations}
    comparison = summary.stock_comparison
    if not concerns and comparison is not None and comparison.state != "passed":
        return "all promises kept, as far as the run can check without a comparison with the stock job"
    if not concerns:
        return "all promises kept"
    if Concern.UNKNOWN in concerns and Concern.MODEL not in concerns:
        return f"the run finished, but {'; '.join(map(str, reservations))}"
    listed = " ".join(reservation_lines(reservations)).removesuffix(".")
    if listed.startswith(SUSPICION_HEADING):
        return f"the run finished, but {listed[0].lower()}{listed[1:]}"
    if Concern.MODEL in concerns:
        return f"the run finished, but {listed}"
    return f"the run finished with no reservation about the model. {listed}"


def _verdict_line(summary: Summary) -> str:
    exit_code = summary.exit_code
    if summary.stopped:
        step = StepUnit(summary.steps_per_commit).name(summary.steps)
        return f"Exit status {exit_code}: the run was stopped, and can continue from {step}."
    verdicts = {
        ExitCode.GOOD: _good_verdict(summary),
        ExitCode.NOT_FINISHED: f"the run finished, but the launcher gave up on {summary.abandoned}"
        if summary.abandoned
        else "the run did not finish",
        ExitCode.REFUSED: "another launch has the checkpoint folder"
        if summary.lost_folder
        else f"the run has stopped for a difference from the stock job [{summary.halted_for}]"
        if summary.halted_for
        else "the trainer rejected its configuration",
        ExitCode.REPLICAS_DIFFER: "the replicas could not be verified as equal",
        ExitCode.STEPS_LOST: "steps were lost"
        if summary.lost_step_count or summary.rolled_back_step_count or not summary.total_losses
        else NO_STEP_LOST,
        ExitCode.DIVERGED: "the replicas differ, and no majority identifies the correct state",
        ExitCode.NOT_FINITE: "all groups had non-finite gradients",
        ExitCode.OUT_OF_DATA: "the data ran out before the last step",
        ExitCode.BAD_DATA: "the run has stopped at a batch that keeps failing, so repair or skip that data",
        ExitCode.MODEL_DIFFERS: "the run finished with a known difference from the stock job. To accept that, "
        + policy.how_to_accept(*map(Code.read, summary.unaccepted)),
        ExitCode.TRY_AGAIN: "the run could not continue, so start it again when the fault has passed",
        ExitCode.NOT_SAVED: f"the output may be missing, because {summary.lost_output}"
        if summary.lost_output
        else "the last checkpoint was not written",
    }
    known = {int(code): text for code, text in verdicts.items()}
    return f"Exit status {exit_code}: {known.get(exit_code, 'ended by a signal')}."
