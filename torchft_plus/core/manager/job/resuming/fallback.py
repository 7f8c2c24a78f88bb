"""Tells the verdict how many steps it has cost to resume from an older checkpoint than a damaged one."""

from __future__ import annotations

from dataclasses import dataclass

from lighthouse.common.reservations import Code, Reservation
from lighthouse.history.units import count_of
from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.training.outcome import StepOutcome


@dataclass(frozen=True, slots=True)
class _Skipped:
    step: int | None
    """None if the damage hides it."""
    steps_per_commit: int


class Fallback(StepObserver):
    """Reports at the first commit. Only that shows from which step the run continues, since another group may be further."""

    stage = Stage.RESUMING

    def __init__(self, events: JobEvents) -> None:
        self._events = events
        self._skipped: list[_Skipped] = []

    def note(self, step: int | None, steps_per_commit: int = 1) -> None:
        """Note that the complete checkpoint of ``step`` is damaged. Call before the first step."""
        self._skipped.append(_Skipped(step, steps_per_commit))

    def step_finished(self, outcome: StepOutcome) -> None:
        if not self._skipped or outcome.refused:
            return
        base = (outcome.head.step - 1) * self._skipped[0].steps_per_commit
        text = cost_of([skipped.step for skipped in self._skipped], base)
        self._skipped.clear()
        if text:
            self._events.warn(text, Reservation(Code.CHECKPOINT_DAMAGED, text))


def cost_of(damaged: list[int | None], base: int) -> str:
    """Describe what is lost if a run continues from step ``base``. Return an empty string if nothing is."""
    newest = max((step for step in damaged if step is not None), default=0)
    if newest > base:
        cost = count_of(newest - base, "step")
        return f"the damaged checkpoint of step {newest} has cost {cost}: the run continued from step {base}"
    if None in damaged:
        return f"a damaged checkpoint has cost any steps after step {base}, from which the run continued"
    return ""
