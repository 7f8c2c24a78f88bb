"""Keeps the steps whose data the run skips in the run record, from which joiners and later launches get them."""

from __future__ import annotations

import os
from collections.abc import Callable

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.config.skip_data import KEY, SkippedSteps
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.record_encoding import has_skips, skipped_spans, with_skipped_spans
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.core.manager.training.outcome import StepPlan
from torchft_plus.core.process.verify_orders import REHEARSAL_VARIABLE, is_verifying

SETTING = f"fault_tolerance.{KEY}"


def wanted_by(text: str) -> SkippedSteps:
    """Return the steps in a value of the key. A trial skips none, because the stock job with which it is compared cannot."""
    is_trial = is_verifying() or REHEARSAL_VARIABLE in os.environ
    return SkippedSteps() if is_trial else SkippedSteps.parse(text)


class SkippedData(StepObserver):
    """Adds the key's steps to those of the run, and reports them once they are skipped. A front end drops the batches.

    Args:
        job: the Manager's.
    """

    stage = Stage.TERMS

    def __init__(self, job: JobServices) -> None:
        self._job = job
        self._wanted = wanted_by(job.settings.skip_data)
        self._reported = SkippedSteps()
        self._obstacles: list[str] = []
        """One for each reader that has called ``declare``."""
        self._is_unused = False
        """Whether the run is known to skip nothing. A loader asks for ``due`` many times in a step."""
        self.is_adopted = False
        """Whether ``adopt`` has been called."""
        self._on_adopted: list[Callable[[], None]] = []

    @property
    def steps(self) -> SkippedSteps:
        """Those of the run. A joiner knows them once it has the state."""
        return SkippedSteps.of(skipped_spans(self._job.record.values))

    @property
    def planned(self) -> SkippedSteps:
        """Like ``steps``, but before ``adopt`` it already includes those of the key."""
        return self.steps if self.is_adopted else self.steps.union(*self._wanted.spans)

    def declare(self, obstacle: str = "", on_adopted: Callable[[], None] = lambda: None) -> None:
        """Declare that a reader drops the skipped batches, or why it cannot. Call before ``adopt``.

        ``on_adopted`` is called if the run skips data, when the record is complete and before any reader seeks.
        """
        self._obstacles.append(obstacle)
        self._on_adopted.append(on_adopted)

    @property
    def obstacle(self) -> str:
        """Why this run cannot skip data, or an empty string."""
        batch = self._job.step.calls.policy
        if not self._obstacles:
            return "this loop does not read its data through a prepared loader or ConstantBatch"
        if not batch.shards:
            return (
                "with an elastic batch, DiLoCo or LocalSGD the groups are at different places in their data"
            )
        if batch.max_micro_batches or not (batch.top_up or batch.wait):
            return "short steps leave the virtual ranks at different places in their data"
        return next(filter(None, self._obstacles), "")

    @property
    def due(self) -> int:
        """The number of steps whose data is dropped between the last commit and the next step."""
        if self._is_unused:
            return 0
        step = self._job.status.head.step + 1
        return next((len(span) for due, span in self.planned.schedule() if due == step), 0)

    def adopt(self) -> None:
        """Add the key's steps to the record. Call on all ranks, when a checkpoint has been loaded.

        Raises:
            SettingsError: the data of one of them has been trained on, or the front end cannot skip it.
        """
        job = self._job
        steps = self.planned
        self.is_adopted = True
        if problem := self._problem(steps):
            # A joiner's record is replaced by the run's, with which ``step_begins`` compares the key.
            if not job.group.from_leader(job.resuming.peers_hold_state):
                raise SettingsError(problem)
        elif steps or has_skips(job.record.values):
            job.record.values = with_skipped_spans(job.record.values, steps.spans)
            for on_adopted in self._on_adopted:
                on_adopted()

    def _problem(self, steps: SkippedSteps) -> str:
        step = self._job.status.head.step
        recorded = self.steps
        if (trained := recorded.first_trained(self._wanted, step)) is not None:
            in_step = trained - sum(len(span) for span in recorded.spans if span.start < trained)
            so_far = f', which records "{recorded}",' if recorded else ""
            return (
                f"{SETTING} names step {trained}, but the checkpoint of step {step}{so_far} has been trained on that"
                f" data: resume from one before step {in_step}, or name only steps above {recorded.data_step(step)}"
            )
        if self.obstacle and steps != steps.up_to(step):
            source = SETTING if steps != recorded else f"the checkpoint's {KEY}"
            return f'{source} asks to skip "{steps}", but no data can be skipped, because {self.obstacle}'
        return ""

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        """Refuse a key that the run does not follow, and report what the last step has skipped."""
        if plan.catching_up or (self._is_unused and not plan.caught_up):
            return
        steps = self.steps
        self._is_unused = not (steps or self._wanted)
        if steps.union(*self._wanted.spans) != steps:
            raise SettingsError(
                f'{SETTING} is "{self._wanted}", but this group joins a run that skips "{steps}": stop the run, and'
                " launch all groups with the new value"
            )
        self._report()

    def before_shutdown(self) -> None:
        """Report what the last step has skipped."""
        if not self._job.status.is_catching_up:
            self._report()

    def _report(self) -> None:
        skipped = self.steps.up_to(self._job.status.head.step)
        if not skipped or skipped == self._reported:
            return
        self._reported = skipped
        # It names the coming steps too, so that all groups of a launch raise one and the same reservation.
        cause = f"the run skips the data of step{'s' * (self.steps.count > 1)} {self.steps}"
        last_due, _ = list(skipped.schedule())[-1]
        text = f"{cause}. From step {last_due} on, add {skipped.count} to a step's number to name its data in {KEY}"
        self._job.events.warn(text, Reservation(Code.DATA_SKIPPED, cause))

    def advice(self, step: int) -> str:
        """Return the value of the key that also skips the data of training step ``step``, or "" if none can."""
        data_step = self.steps.data_step(step)
        return "" if self.obstacle else str(self.steps.union(range(data_step, data_step + 1)))
