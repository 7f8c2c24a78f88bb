"""What a new writer has found in its sink and added to it, and which points are lost. No I/O."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from lighthouse.common.reservations import Code, Reservation


class Row(NamedTuple):
    """The values that were logged for one of torchtitan's steps."""

    step: int
    wall_time: float
    values: dict[str, Any]


@dataclass(frozen=True, slots=True)
class Term:
    """One group's period as the writer. The ids come from the ``RunStatistics``, and the steps are torchtitan's."""

    run_id: str
    start_id: str
    start_step: int
    """Rows that earlier starts of the run wrote beyond this step were rolled back."""
    from_step: int
    """The previous writer was responsible for the rows before this step."""

    @property
    def is_resumed(self) -> bool:
        """Whether an earlier start of the run has logged the steps up to ``start_step``."""
        return self.run_id != self.start_id


@dataclass(frozen=True, slots=True)
class Handover:
    """The first write of a term."""

    sink: str
    term: Term
    first_missing: int | None
    """The step after the sink's last point, or None if the sink cannot tell."""
    rows: Sequence[Row]
    """All rows that the writer holds. It has written those that the sink lacked."""
    first_written: int
    """The step of the first row that it has written."""

    def loss(self, is_logged: Callable[[int], bool], skips_steps: bool) -> Reservation | None:
        """Return a reservation if a logged step is neither in the sink nor among the written rows.

        Args:
            is_logged: Whether torchtitan logs a step.
            skips_steps: Whether a group may leave out steps, as when its window ends early.
        """
        first = self._first_in_doubt()
        written = {row.step for row in self.rows if row.step >= self.first_written}
        steps = range(max(self.term.from_step, self.rows[-1].step), first - 1, -1)
        last = next((step for step in steps if step not in written and is_logged(step)), None)
        if last is None:
            return None
        if self.first_missing is None:
            text = f"{self.sink} may lack points up to step {last}, because its last point is unknown"
            return Reservation(Code.METRICS_LOST, text, is_guess=True)
        verb = "may lack" if skips_steps else "lacks"
        text = f"{self.sink} {verb} points after step {first - 1} up to step {last}, which its new writer did not have"
        return Reservation(Code.METRICS_LOST, text, is_guess=skips_steps)

    def lacks_resumed_value(self, name: str) -> bool:
        """Return whether the step that the run resumed from has no value of that name, in the sink or in the checkpoint."""
        step = self.term.start_step
        sink_lacks_step = self.first_missing is not None and self.first_missing <= step
        if not (self.term.is_resumed and sink_lacks_step):
            return False
        return not any(key.endswith(name) for row in self.rows if row.step == step for key in row.values)

    def _first_in_doubt(self) -> int:
        """Return the first step whose point the sink may lack."""
        first = max(self.first_missing or 0, 1)
        # The checkpoint's rows reach back to the sink's. They may be from before a change of log_freq.
        has_all_earlier_rows = self.first_missing is not None and self.rows[0].step <= first
        if has_all_earlier_rows or not self.term.is_resumed:
            return max(first, self.term.start_step + 1)
        return first
