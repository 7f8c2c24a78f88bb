"""The verdict on a run, from its event logs. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import asdict, dataclass, field, replace
from enum import IntEnum
from typing import Any

from lighthouse.common import exit_status, policy
from lighthouse.common.reservations import Code, Concern, Reservation
from lighthouse.history.digests import DigestVerdict, Divergence
from lighthouse.history.event import Event
from lighthouse.history.model_reservations import recorded
from lighthouse.history.progress import loss_of
from lighthouse.history.record import Incident, RunRecord
from lighthouse.history.stack_text import Finding
from lighthouse.history.stalls import Stall
from lighthouse.history.standstills import Standstill
from lighthouse.history.stock_comparison import StockComparison
from lighthouse.history.stragglers import Stragglers
from lighthouse.history.timeline import Failure

SUMMARY_FORMAT = 1
"""The ``format`` field of summary.json. New fields do not change it."""
NO_STEP_LOST = "all groups were lost at once, but no committed step is known to be lost"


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
    MODEL_DIFFERS = exit_status.MODEL_DIFFERS
    STOPPED = 10
    """Not 0, because what follows ``run &&`` or depends on the job needs a finished model."""
    BAD_DATA = 11
    TRY_AGAIN = exit_status.TRY_AGAIN


BY_TRAINER = {
    exit_status.REFUSED: ExitCode.REFUSED,
    exit_status.REPLICAS_DIFFER: ExitCode.DIVERGED,
    exit_status.NOT_FINITE: ExitCode.NOT_FINITE,
    exit_status.OUT_OF_DATA: ExitCode.OUT_OF_DATA,
    exit_status.BAD_DATA: ExitCode.BAD_DATA,
}


@dataclass(frozen=True, slots=True)
class End:
    """How a run ended. ``finished`` means that at least one group completed training."""

    finished: bool
    reason: str
    status: int = 0
    """The ``exit_status`` of the trainer that ended the run, if one did. ``TRY_AGAIN`` if no usable quorum existed."""
    abandoned: str = ""
    """The groups that were given up in a run that finished, separated by commas."""
    lost_output: str = ""
    """Why the output of a run that finished may be missing."""
    requested: bool = False
    """An operator, a signal or ``launch.deadline_s`` has ended the run, and not a failure."""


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
    coded_reservations: list[Reservation] = field(default_factory=list[Reservation])
    """``reservations`` with their codes."""
    stock_comparison: StockComparison | None = None
    """Whether the script has passed a comparison with its stock job. None for TorchTitan, and without a launcher."""
    lost_folder: str = ""
    """If the run is unfinished and another launch has its checkpoint folder, "folder_in_use" or "folder_taken_over"."""
    standstills: list[Standstill] = field(default_factory=list[Standstill])
    """The periods in which too few groups were present to train, in order."""
    halted_for: str = ""
    """The code of the difference from the stock job that the run has stopped for, instead of training it."""
    unaccepted: list[str] = field(default_factory=list[str])
    """The codes of the known differences in the model that the user has not accepted. Any rules out status 0."""
    stopped: bool = False
    """The run has ended early on request, and its last step is saved."""

    @property
    def is_refused_start(self) -> bool:
        """Whether a trainer has rejected its configuration, or was denied its folder, before the run's first step."""
        return self.exit_code == ExitCode.REFUSED and self.first_step is None

    def set_reservations(self, found: Iterable[Reservation]) -> None:
        """Set both lists of reservations, with those about the model first."""
        self.coded_reservations = sorted(found, key=lambda one: list(Concern).index(one.code.concerns))
        self.reservations = [one.text for one in self.coded_reservations]

    def as_json(self) -> dict[str, Any]:
        """Return the contents of summary.json."""
        healed = [failure.healed for failure in self.failures]
        value = asdict(self)
        for failure, is_healed in zip(value["failures"], healed, strict=True):
            failure["healed"] = is_healed
        value["coded_reservations"] = [one.as_json() for one in self.coded_reservations]
        return {"format": SUMMARY_FORMAT, **value}


def summarise(
    record: RunRecord,
    end: End,
    *,
    steps_wanted: int | None,
    digests_expected: bool,
    signal: int = 0,
    stragglers: Stragglers | None = None,
    ended_at: float = 0.0,
) -> Summary:
    """Compute a run's summary and exit status.

    Args:
        record: The facts from all of the run's logs.
        end: How the run ended.
        steps_wanted: The committed step (or sync) at which the run ends, if known.
        digests_expected: Whether the run file enables digests and there is more than one replica.
        signal: The signal that ended the run, or 0.
        stragglers: The groups that delayed the others, if known.
        ended_at: The Unix time of the end, if that may be later than the last event.
    """
    absences = record.absences
    stragglers = stragglers or Stragglers()
    missed = absences.without_effect
    unfinished_at = None if end.finished else max(ended_at, record.last_time)
    summary = Summary(
        exit_code=0,
        finished=end.finished,
        reason=_reason_of(end, record),
        abandoned=end.abandoned,
        lost_output=end.lost_output,
        lost_folder="" if end.finished else record.lost_folder,
        halted_for="" if end.finished else record.halted_for,
        steps=record.step,
        first_step=record.first_step,
        ignored_checkpoint=record.ignored_checkpoint,
        saved_step=None if record.first_step is None else max(record.first_step, record.saves.resumable.step),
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
        standstills=record.standstills.listed(unfinished_at),
        incidents=list(record.incidents.values()),
        rolled_back_step_count=record.rolled_back_steps,
        stragglers=stragglers.delays_s(),
        stock_comparison=record.stock_comparison,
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
    if record.open_loss is not None and not end.finished:
        _count_open_loss(summary, record, *record.open_loss)
    of_standstills = record.standstills.reservations(unfinished_at, record.unit)
    summary.set_reservations(
        [*recorded(record, is_over=True), *of_standstills, *_of_the_end(summary, record)]
    )
    summary.unaccepted = _unaccepted(summary, record)
    summary.stopped = _is_good_stop(summary, end, record)
    summary.exit_code = 128 + signal if signal else _exit_code(summary, end, record)
    return summary


def _count_open_loss(summary: Summary, record: RunRecord, step: int, counted: int) -> None:
    """No quorum has shown how far the total loss after ``step`` sets the run back, so its newest checkpoint does."""
    summary.steps = max(summary.steps, step)
    if summary.saved_step is not None:
        summary.rolled_back_step_count += max(0, step - summary.saved_step) - counted
    summary.total_losses[-1] = (
        f"total loss: no group had the state of {record.unit.name(step)} any more, and training has not resumed"
    )


def _unaccepted(summary: Summary, record: RunRecord) -> list[str]:
    if record.accepted is None:
        return []
    repaired = {Code.CHECKPOINTS_NOT_WRITTEN} if record.saves.are_all_replaced else set[Code]()
    return [code.value for code in policy.unaccepted(summary.coded_reservations, record.accepted | repaired)]


def _reason_of(end: End, record: RunRecord) -> str:
    # A single group may have ended with ``TRY_AGAIN`` earlier, for a reason of its own.
    if end.status in (0, exit_status.TRY_AGAIN) or record.halted_for:
        return end.reason
    return record.fatal_messages.get(end.status, end.reason)


def _with_cause(stall: Stall, stragglers: Stragglers) -> Stall:
    name = "" if stall.cause else stragglers.awaited_in(stall.step, stall.seconds)
    return replace(stall, cause=f"the others waited for {name}") if name else stall


def _of_the_end(summary: Summary, record: RunRecord) -> Iterator[Reservation]:
    if summary.total_losses and not record.unrepaired_losses:
        text = "steps were computed again after a total loss"
        yield Reservation(Code.STEPS_RECOMPUTED, text if summary.rolled_back_step_count else NO_STEP_LOST)
    for name, seconds in summary.stragglers.items():
        yield Reservation(Code.SLOW_GROUP, f"{name} kept the others waiting for {seconds:.1f} s")
    if summary.finished and summary.steps and record.last_commit is None and not record.unseen_events:
        yield Reservation(Code.NO_STEP_TAKEN, "it took no step, since it resumed from its last one")
    # Without a commit there is no last step that a group could have missed, as when DiLoCo is stopped in its first window.
    last = record.last_commit
    if last is not None and (absent := record.absences.absent) and not record.output.is_seed:
        code = Code.GROUP_ABSENT if _had_whole_batch(last, record) else Code.ENDED_SHORT
        causes = {name: record.absences.cause_of(name) for name in absent}
        names = (f"{name} ({cause})" if cause else name for name, cause in causes.items())
        yield Reservation(code, f"it ended without {', '.join(names)}")
    for reason in sorted(set(record.kept_out.values())):
        if kept_out := sorted(
            name for name in _names(summary.abandoned) if record.kept_out.get(name) == reason
        ):
            yield Reservation(Code.GROUP_KEPT_OUT, f"{', '.join(kept_out)} stayed out, because {reason}")
    if last is not None and (joiners := record.absences.not_yet_counted):
        code = Code.GROUP_JOINING if _had_whole_batch(last, record) else Code.ENDED_SHORT
        yield Reservation(code, f"{', '.join(joiners)} had not contributed since joining")
    if summary.stalls:
        yield Reservation(Code.STALL, f"healthy groups stalled for up to {summary.stalls[0].seconds:.1f} s")
    if len(record.groups) > 1 and not (summary.digests.compared or summary.digests.checked_commits):
        # By default the groups compare a slice at a time, and log only a cycle that has covered the whole state.
        yield Reservation(Code.REPLICAS_NOT_COMPARED, "no complete comparison of the replicas was logged")
    if summary.stock_comparison is not None and summary.stock_comparison.state == "failed":
        yield Reservation(Code.COMPARISON_FAILED, "the program has failed its comparison with the stock job")
    for text in summary.missed_faults:
        yield Reservation(Code.FAULT_NOT_INJECTED, text)


def _had_whole_batch(commit: Event, record: RunRecord) -> bool:
    """Return whether the batch is constant, or every group has contributed to this commit."""
    groups = record.groups.union(record.absences.absent)
    return commit.integer("micro_batches") > 0 or commit.integer("contributors") >= len(groups)


def _names(listed: str) -> set[str]:
    return {name.strip() for name in listed.split(",")}


def _were_only_kept_out(abandoned: str, record: RunRecord) -> bool:
    """Return whether these groups could not return because of their script, while the others computed their batches."""
    is_constant = record.last_commit is not None and record.last_commit.integer("micro_batches") > 0
    return is_constant and _names(abandoned) <= set(record.kept_out)


def _have_replicas_differed(summary: Summary) -> bool:
    is_unhealed = any(divergence.outcome != "heal" for divergence in summary.divergences)
    return is_unhealed or bool(summary.digests.unequal or summary.forked_steps)


def _is_good_stop(summary: Summary, end: End, record: RunRecord) -> bool:
    """Return whether the run was asked to stop, and the next launch can continue from its last step."""
    if not end.requested or end.finished or end.status or summary.lost_folder:
        return False
    # Groups that hang or keep crashing right after a checkpoint have nothing unsaved either.
    failing = {failure.replica_id for failure in summary.failures if failure.message and not failure.healed}
    if not record.last_leavers - failing:
        return False
    is_saved = summary.saved_step == summary.steps and not record.unsaved
    return is_saved and not _have_replicas_differed(summary)


def _exit_code(summary: Summary, end: End, record: RunRecord) -> int:
    if end.status == exit_status.TRY_AGAIN:
        return ExitCode.TRY_AGAIN
    if end.status:
        return BY_TRAINER.get(end.status, ExitCode.NOT_FINISHED)
    if end.lost_output:
        return ExitCode.NOT_SAVED
    if summary.stopped:
        return ExitCode.STOPPED
    if not summary.finished or (end.abandoned and not _were_only_kept_out(end.abandoned, record)):
        return ExitCode.NOT_FINISHED
    if not summary.digests.good or _have_replicas_differed(summary):
        return ExitCode.REPLICAS_DIFFER
    if record.unsaved:
        return ExitCode.NOT_SAVED
    if summary.unaccepted:
        return ExitCode.MODEL_DIFFERS
    return ExitCode.STEPS_LOST if summary.lost_steps or record.unrepaired_losses else ExitCode.GOOD
