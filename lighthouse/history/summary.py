"""The verdict on a run, from its event logs. Pure."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, replace
from enum import IntEnum
from typing import Any

from lighthouse.common import exit_status
from lighthouse.history.digests import DigestVerdict, Divergence
from lighthouse.history.progress import loss_of
from lighthouse.history.record import Incident, RunRecord
from lighthouse.history.stack_text import Finding
from lighthouse.history.stalls import Stall
from lighthouse.history.stragglers import Stragglers
from lighthouse.history.timeline import Failure

SUMMARY_FORMAT = 1
"""The ``format`` field of summary.json. New fields do not change it."""


class ExitCode(IntEnum):
    """Exit status of ``torchft-plus run`` (128 + n if signal n ended it)."""

    GOOD = 0
    NOT_FINISHED = 1
    REFUSED = 2
    REPLICAS_DIFFER = 3
    STEPS_LOST = 4
    DIVERGED = 5
    NOT_FINITE = 6
    OUT_OF_DATA = 7
    NOT_SAVED = 8


BY_TRAINER = {
    exit_status.REFUSED: ExitCode.REFUSED,
    exit_status.REPLICAS_DIFFER: ExitCode.DIVERGED,
    exit_status.NOT_FINITE: ExitCode.NOT_FINITE,
    exit_status.OUT_OF_DATA: ExitCode.OUT_OF_DATA,
}
_RESERVATIONS = {
    "skip": "steps were skipped",
    "nonfinite": "batches were lost",
    "not_compared": "not all of the state was compared",
    "samples_lost": "samples may have been lost or repeated",
    "unfinished": "scripts were killed before their end",
    "own_counter": "a writer had missed steps, so any step counter of the script's own was wrong in its output",
    "crashed": "ranks crashed while leaving",
}


@dataclass(frozen=True, slots=True)
class End:
    """How a run ended. ``finished`` means that at least one group completed training."""

    finished: bool
    reason: str
    status: int = 0
    """The ``exit_status`` of the trainer that ended the run, if one did."""
    abandoned: str = ""
    """The groups that were given up in a run that finished, separated by commas."""
    lost_output: str = ""
    """Why the output of a run that finished may be missing."""


@dataclass(slots=True)
class Summary:
    """The outcome of a run. Lists hold at most 1,000 entries; the counts include all."""

    exit_code: int
    finished: bool
    reason: str
    steps: int
    steps_wanted: int | None
    loss: float | None
    seconds: float
    digests: DigestVerdict
    lost_steps: list[tuple[str, int, str]]
    """(replica_id, step, reason) of steps that a survivor computed and that were not committed."""
    forked_steps: list[int]
    """Steps committed under two quorums without an announced loss: two lineages."""
    steps_per_commit: int = 1
    """Inner steps per committed step. Above 1, ``steps`` counts syncs."""
    failures: list[Failure] = field(default_factory=list[Failure])
    total_losses: list[str] = field(default_factory=list[str])
    """One message for each time that training had to resume from an older state."""
    divergences: list[Divergence] = field(default_factory=list[Divergence])
    failure_count: int = 0
    lost_step_count: int = 0
    longest_gap_s: float | None = None
    """The longest time between two commits of a healthy group."""
    stalls: list[Stall] = field(default_factory=list[Stall])
    stall_count: int = 0
    incidents: list[Incident] = field(default_factory=list[Incident])
    rolled_back_step_count: int = 0
    """Committed steps that total losses have undone, as far as that is known."""
    stragglers: dict[str, float] = field(default_factory=dict[str, float])
    """The groups that kept the others waiting, each with the waiting time in seconds."""
    missed_faults: list[str] = field(default_factory=list[str])
    """One message for each ``[[chaos]]`` entry that never fired, and each injected fault that had no effect."""
    workers: dict[str, dict[str, Any]] = field(default_factory=dict[str, dict[str, Any]])
    """The ``state`` and number of ``restarts`` of each worker."""
    reservations: list[str] = field(default_factory=list[str])
    """Caveats that prevent the verdict "all promises kept", even if the exit status is 0."""
    abandoned: str = ""
    lost_output: str = ""
    """These two are as in ``End``."""
    hangs: list[Finding] = field(default_factory=list[Finding])
    """Where a rank was each time that a step was overdue, or that a live group was evicted."""
    first_step: int | None = None
    """The step from which the run began, or None if it has committed none."""
    saved_step: int | None = None
    """The newest step in a checkpoint that the run has reported or resumed from, 0 for none, or None if that is not known."""
    ignored_checkpoint: str = ""
    """Describes a checkpoint that a total loss should have resumed from."""
    expected_contributions: int = 0
    """With DiLoCo or LocalSGD, one for each group and sync. Otherwise 0."""
    missing_contributions: int = 0
    communicator_failure_count: int = 0
    """Failures of the communicator between the groups that removed no group. ``failures`` does not list them."""

    def as_json(self) -> dict[str, Any]:
        """Return the contents of summary.json."""
        healed = [failure.healed for failure in self.failures]
        value = asdict(self)
        for failure, is_healed in zip(value["failures"], healed, strict=True):
            failure["healed"] = is_healed
        return {"format": SUMMARY_FORMAT, **value}


def summarise(
    record: RunRecord,
    end: End,
    *,
    steps_wanted: int | None,
    digests_expected: bool,
    signal: int = 0,
    stragglers: Stragglers | None = None,
) -> Summary:
    """Compute a run's summary and exit status.

    Args:
        record: The facts from all of the run's logs.
        end: How the run ended.
        steps_wanted: The committed step (or sync) at which the run ends, if known.
        digests_expected: Whether the run file enables digests and there is more than one replica.
        signal: The signal that ended the run, or 0.
        stragglers: The groups that delayed the others, if known.
    """
    absences, stragglers = record.absences, stragglers or Stragglers()
    missed = absences.without_effect
    summary = Summary(
        exit_code=0,
        finished=end.finished,
        reason=record.fatal_messages.get(end.status, end.reason) if end.status else end.reason,
        abandoned=end.abandoned,
        lost_output=end.lost_output,
        steps=record.step,
        first_step=record.first_step,
        ignored_checkpoint=record.ignored_checkpoint,
        saved_step=None if record.first_step is None else max(record.first_step, record.saves.resumable_step),
        steps_wanted=steps_wanted,
        loss=loss_of(record.last_commit) if record.last_commit is not None else None,
        seconds=record.seconds,
        digests=record.digests.verdict(digests_expected),
        lost_steps=list(record.lost_steps),
        forked_steps=[] if record.total_losses else sorted(record.forked_steps),
        steps_per_commit=record.unit.steps_per_commit,
        expected_contributions=record.contributions.expected,
        missing_contributions=record.contributions.missing,
        communicator_failure_count=record.communicator_failures.count,
        failures=[failure for failure in absences.failures if failure not in missed],
        total_losses=list(record.total_losses),
        divergences=list(record.digests.divergences),
        failure_count=absences.failure_count - len(missed),
        lost_step_count=record.lost_step_count,
        longest_gap_s=absences.longest_gap_s,
        stalls=[_with_cause(stall, stragglers) for stall in absences.stalls.longest],
        hangs=list(record.hangs),
        stall_count=absences.stalls.count,
        incidents=list(record.incidents.values()),
        rolled_back_step_count=record.rolled_back_steps,
        stragglers=stragglers.delays_s(),
        workers={
            name: {"state": worker.state, "restarts": worker.restarts}
            for name, worker in record.workers.items()
        },
        missed_faults=[
            *(
                f"[[chaos]] entry {index + 1} ({text}) never fired"
                for index, text in record.unfired_chaos.items()
            ),
            *(f'the injected fault "{failure.what}" had no effect' for failure in missed),
        ],
    )
    summary.reservations = _reservations(summary, record)
    summary.exit_code = 128 + signal if signal else _exit_code(summary, end, record)
    return summary


def _with_cause(stall: Stall, stragglers: Stragglers) -> Stall:
    name = "" if stall.cause else stragglers.awaited_in(stall.step, stall.seconds)
    return replace(stall, cause=f"the others waited for {name}") if name else stall


def _reservations(summary: Summary, record: RunRecord) -> list[str]:
    kinds = {incident.kind for incident in summary.incidents}
    found = [text for kind, text in _RESERVATIONS.items() if kind in kinds] + record.saves.reservations()
    samples = f" with {record.skipped_samples} samples" if record.skipped_samples else ""
    found += [
        f'{skip.count} batches of absent groups{samples} were skipped (batch = "wait" or "constant" trains on them)'
        for skip in summary.incidents
        # A loader takes a group whose batch was dropped for an absent one.
        if skip.kind == "batches_skipped" and skip.count > record.spikes["dropped"]
    ]
    if missing := summary.missing_contributions:
        found.append(
            f"{missing} of {summary.expected_contributions} contributions {'is' if missing == 1 else 'are'} missing,"
            f" each one group's window of {summary.steps_per_commit} steps"
        )
    if summary.total_losses and not record.unrepaired_losses:
        found.append("steps were computed again after a total loss")
    found += ["batches were dropped for gradient spikes"] * ("dropped" in record.spikes)
    if record.applied_outliers:
        names = ", ".join(sorted(record.applied_outliers))
        found.append(f"gradient spikes of {names} were applied, which most other groups did not have")
    found += record.output.reservations() + record.programs.reservations() + list(record.reservations)
    if diverged := sorted({name for divergence in summary.divergences for name in divergence.condemned}):
        found.append(f"{', '.join(diverged)} diverged and contributed gradients before that was detected")
    found += [f"{name} kept the others waiting for {s:.1f} s" for name, s in summary.stragglers.items()]
    if summary.finished and summary.steps and record.last_commit is None and not record.unseen_events:
        found.append("it took no step, since it resumed from its last one")
    elif absent := record.absences.absent:
        found.append(f"it ended without {', '.join(absent)}")
    for reason in sorted(set(record.kept_out.values())):
        if kept_out := sorted(
            name for name in _names(summary.abandoned) if record.kept_out.get(name) == reason
        ):
            found.append(f"{', '.join(kept_out)} stayed out, because {reason}")
    if joiners := record.absences.not_yet_counted:
        found.append(f"{', '.join(joiners)} had not contributed since joining")
    if summary.stalls:
        found.append(f"healthy groups stalled for up to {summary.stalls[0].seconds:.1f} s")
    if len(record.groups) > 1 and not (summary.digests.compared or summary.digests.checked_commits):
        found.append("the replicas were not compared")
    if record.unseen_events:
        found.append(f"{record.unseen_events} events were dropped in transit")
    return found + record.shares.reservations() + record.workers.reservations() + summary.missed_faults


def _names(listed: str) -> set[str]:
    return {name.strip() for name in listed.split(",")}


def _were_only_kept_out(abandoned: str, record: RunRecord) -> bool:
    """Return whether these groups could not return because of their script, while the others computed their batches."""
    is_constant = record.last_commit is not None and record.last_commit.integer("micro_batches") > 0
    return is_constant and _names(abandoned) <= set(record.kept_out)


def _exit_code(summary: Summary, end: End, record: RunRecord) -> int:
    if end.status:
        return BY_TRAINER.get(end.status, ExitCode.NOT_FINISHED)
    if end.lost_output:
        return ExitCode.NOT_SAVED
    if not summary.finished or (end.abandoned and not _were_only_kept_out(end.abandoned, record)):
        return ExitCode.NOT_FINISHED
    differ = any(divergence.outcome != "heal" for divergence in summary.divergences)
    if not summary.digests.good or summary.forked_steps or differ:
        return ExitCode.REPLICAS_DIFFER
    if record.unsaved:
        return ExitCode.NOT_SAVED
    return ExitCode.STEPS_LOST if summary.lost_steps or record.unrepaired_losses else ExitCode.GOOD
