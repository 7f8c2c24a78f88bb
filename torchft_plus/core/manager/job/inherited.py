"""Keeps the known differences of a model with its checkpoints, so that a launch which continues it cannot end with status 0."""

from __future__ import annotations

from collections.abc import Mapping

from lighthouse.common import policy
from lighthouse.common.reservations import Code, Reservation, warning_fields
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.run_record import RunField
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.runtime import Runtime
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan

_OFFER = "differences in the model"
_FIELDS = {code: RunField(f"first step after {code}") for code in policy.IN_THE_WEIGHTS}


class InheritedDifferences(StepObserver):
    """Notes each difference that is not accepted in the run record, and reports those that this rank has not seen itself.

    The record must be equal on all ranks, so a difference enters it with the next commit, or with the halt for it.

    Args:
        job, runtime: the Manager's.
    """

    def __init__(self, job: JobServices, runtime: Runtime) -> None:
        self._job = job
        self._events = runtime.events
        self._mailbox = runtime.mailbox
        self._has_begun = False
        self._reported: set[Code] = set()

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        """See ``StepObserver``."""
        if not self._has_begun or plan.caught_up:
            self._has_begun = True
            self._report_record()
        for code in self._events.unaccepted:
            if code in _FIELDS and self._job.record.get(_FIELDS[code]) is None:
                self._job.step.notes.offer(_OFFER, code.value)

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        """See ``StepObserver``."""
        for code in map(Code.read, self._job.step.notes.offered(_OFFER)):
            self._note(code, outcome.head.step)

    def has_left(self) -> None:
        """See ``StepObserver``."""
        if self._mailbox.trained_difference:
            self._note(Code.read(self._mailbox.trained_difference), self._job.status.head.step)

    def before_shutdown(self) -> None:
        """Report what other groups have noted, or a checkpoint that has left no step to take."""
        if not self._mailbox.failure:
            self._report_record()

    def _note(self, code: Code, step: int) -> None:
        if code in _FIELDS and self._job.record.get(_FIELDS[code]) is None:
            self._job.record.set(_FIELDS[code], step)

    def _report_record(self) -> None:
        """The differences are trained already, so they change the exit status and stop nothing."""
        if self._job.settings.group_rank != 0:
            return
        self._reported.update(self._events.unaccepted)
        for code, field in _FIELDS.items():
            step = self._job.record.get(field)
            if step is not None and code not in self._reported:
                self._reported.add(code)
                cause = f"the model has a difference from the stock job, found by step {step}"
                text = f"{cause} [{code}]. To be rid of it, resume from an earlier checkpoint"
                reservation = Reservation(code, cause, is_known=True)
                self._job.events.emit("warning", **warning_fields(text, reservation))
