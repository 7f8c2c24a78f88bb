"""Keeps the known differences of a model with its checkpoints, so that a launch which continues it cannot end with status 0."""

from __future__ import annotations

from collections.abc import Mapping

from lighthouse.common import policy
from lighthouse.common.reservations import Code, Reservation, warning_fields
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.run_record import RankRecord, RunField
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.rank_events import RankEvents
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan

_OFFER = "differences in the model"
_FIELDS = {code: RunField(f"first step after {code}") for code in policy.IN_THE_WEIGHTS}


def note_difference(record: RankRecord, code: Code, step: int) -> None:
    """Make the checkpoints from the committed ``step`` on keep a difference. Call on all ranks of all groups."""
    if record.get(_FIELDS[code]) is None:
        record.set(_FIELDS[code], step)


class InheritedDifferences(StepObserver):
    """Notes each difference that is not accepted in the run record, and reports those that a checkpoint has brought.

    The record must be equal on all ranks, so a difference enters it with the next commit.

    Args:
        job, events: the Manager's.
    """

    def __init__(self, job: JobServices, events: RankEvents) -> None:
        self._job = job
        self._events = events
        self._has_reported = False

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        """See ``StepObserver``."""
        self._report_once()
        for code in self._events.unaccepted:
            if code in _FIELDS and self._job.record.get(_FIELDS[code]) is None:
                self._job.step.notes.offer(_OFFER, code.value)

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        """See ``StepObserver``."""
        for code in map(Code, self._job.step.notes.offered(_OFFER)):
            note_difference(self._job.record, code, outcome.head.step)

    def before_shutdown(self) -> None:
        """Report even if the checkpoint has left no step to take."""
        self._report_once()

    def _report_once(self) -> None:
        """The difference is trained already, so it changes the exit status and stops nothing."""
        if self._has_reported or self._job.settings.group_rank != 0:
            return
        self._has_reported = True
        for code, field in _FIELDS.items():
            if (step := self._job.record.get(field)) is not None:
                cause = f"the run's checkpoint has a difference from the stock job, found by step {step}"
                text = f"{cause} [{code}]. To be rid of it, resume from an earlier checkpoint"
                self._job.events.emit(
                    "warning", **warning_fields(text, Reservation(code, cause, is_known=True))
                )
