"""Turns the steps whose data the run skips into *cuts*: a number of batches that each loader drops at a position.

Dropped batches have no position, so the readers' states and checks apply as if the data did not have them.
"""

from __future__ import annotations

from functools import cached_property

from torchft_plus.core.config.skip_data import SkippedSteps
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.job.skipped_data import SETTING, SkippedData, wanted_by
from torchft_plus.core.manager.record_encoding import cut_at, has_skips, with_cuts_from
from torchft_plus.core.manager.settings import SettingsError
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import lag_of


class Cuts:
    """The cuts of one rank's loaders. They are the same for all virtual ranks, and are kept in the run record."""

    def __init__(self, context: Context) -> None:
        self._context = context

    @cached_property
    def _wanted(self) -> SkippedSteps:
        return wanted_by(self._context.plugin.fault_tolerance.skip_data)

    def join(self) -> None:
        """Tell the Manager that the readers drop the skipped batches."""
        job_of(self._context.manager).parts.get(SkippedData).declare(on_adopted=self._adopted)

    @property
    def exist(self) -> bool:
        """Whether the run drops any batches, as far as this rank knows."""
        joined = self._context.joined
        return bool(self._wanted) or (joined is not None and has_skips(job_of(joined).record.values))

    def at(self, position: int) -> int:
        """Return how many batches a loader drops before the one at ``position``. Any thread."""
        context = self._context
        if context.joined is not None and job_of(context.joined).parts.get(SkippedData).is_adopted:
            return cut_at(job_of(context.joined).record.values, position)
        # Until then only the first batch is read, as a placeholder or for a warm-up.
        return 0 if position else self._wanted.up_to(1).count * context.batches_per_step

    def _adopted(self) -> None:
        context = self._context
        names = [name for name in context.all_positions if name.isdecimal()]
        is_uneven = len({context.all_positions[name] for name in names}) > 1
        has_lag = any(lag_of(name, context.manager.reader_states) for name in names)
        if self._coming() and (is_uneven or has_lag):
            raise SettingsError(
                f"{SETTING} cannot be used with this checkpoint, whose virtual ranks are at different places in their"
                " data after an elastic batch or short steps"
            )
        self._plan()

    def step_ended(self) -> None:
        """Set the cut of a subclass's next step. Call on all ranks after a commit, also in a group that is catching up."""
        if not self._context.port.is_stock:
            self._plan()

    def _coming(self) -> list[tuple[int, range]]:
        """Return each span that is yet to be skipped, with the number of steps that precede it."""
        manager = self._context.manager
        following = manager.current_step() + 1
        schedule = job_of(manager).parts.get(SkippedData).steps.schedule()
        return [(due - following, span) for due, span in schedule if due >= following]

    def _plan(self) -> None:
        """Set the cuts that follow the last commit."""
        context = self._context
        if not self.exist:
            return
        position = context.all_positions.get("0", 0)
        size = context.batches_per_step
        # The stock trainer reads ahead. A subclass does not, and may change the size of its steps.
        known = [(steps, span) for steps, span in self._coming() if context.port.is_stock or not steps]
        cuts = {position + steps * size: len(span) * size for steps, span in known}
        record = job_of(context.manager).record
        record.values = with_cuts_from(record.values, position, cuts)
