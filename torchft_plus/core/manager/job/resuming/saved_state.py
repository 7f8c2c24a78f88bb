"""Lets a returning group receive what the framework's checkpoint would restore of the user's own objects."""

from __future__ import annotations

from lighthouse.common import policy
from lighthouse.common.reservations import Code
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.state.errors import UnsupportedStateError
from torchft_plus.core.state.joiner.fetch import FetchReport
from torchft_plus.core.state.lost_state import LostState
from torchft_plus.core.state.model.registry import register_source
from torchft_plus.core.state.model.saved_source import SavedSource


class SavedState(StepObserver):
    """Keeps a ``SavedSource`` at the start of each step, and reports the parts that a returning group lacks.

    Args:
        job: This rank's services.
        source: The state.
    """

    def __init__(self, job: JobServices, source: SavedSource) -> None:
        self._job = job
        self.source = source

    def register(self) -> None:
        """Register the state, and begin to follow the steps. Call before the first one.

        Raises:
            UnsupportedStateError: A value cannot be sent, and the user has not accepted that.
        """
        register_source(self._job.state, self.source)
        self._job.parts.add(self)
        unsendable = self.source.unsendable
        if unsendable and Code.STATE_NOT_RESTORED not in self._job.differences.accepted:
            name = min(unsendable)
            cause = f"a restarted group could not receive {name}: {unsendable[name]}"
            raise UnsupportedStateError(policy.refusal(Code.STATE_NOT_RESTORED, cause))

    def between_steps(self) -> None:
        self.source.keep()

    def loaded_at_first_step(self) -> None:
        self.source.release()
        self.between_steps()

    def caught_up(self, report: FetchReport, replayed_steps: int) -> None:
        self.loaded_at_first_step()
        # Before the run's first step, this group has built the same objects as its donor.
        if report.head.step or replayed_steps:
            remedy = "Let it save and load only tensors and plain values, from the first step on"
            self._job.events.report_lost_state(
                [
                    LostState(name, f"{remedy}: {reason}", is_declared=True)
                    for name, reason in self.source.lost.items()
                ]
            )

    def step_finished(self, outcome: StepOutcome) -> None:
        if not outcome.refused:
            self.source.release()
