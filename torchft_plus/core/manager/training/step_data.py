"""The data sources whose positions are committed with a Manager's steps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from lighthouse.common.events import EventLog
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.record_encoding import counts_samples
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.core.manager.training.step_loop import StepLoop
from torchft_plus.pb import peer_pb2 as pb

OTHER_ORDER = Reservation(Code.OTHER_ORDER, "the order of the samples may differ from the stock job's")
OTHER_SCALE = Reservation(Code.OTHER_LOSS_SCALE, "the loss may be scaled differently than in the stock job")
"""Reservations of the verdict."""
MAX_LOOP_PHASE = 256
"""A loop that has taken this many steps since its last draw is taken to have left its loader."""


class LoopPhase:
    """Counts the steps since a loop has drawn a batch. A group joins only at a step that begins with a draw (rule M22)."""

    def __init__(self) -> None:
        self.steps: int | None = None
        """None outside the loop. The loop sets it to 0 when it draws, and ``StepData`` counts."""


class DataOfSteps(Protocol):
    """Data whose position is committed with the steps that trained on it (``Manager.follow``). For the training thread."""

    def abstention(self) -> str | None:
        """Return why this step's batch must not count, or None. Called at the start and the end of the step."""
        ...

    def positions(self) -> Mapping[str, int]:
        """Return the positions, by name, that apply if the running step is committed."""
        ...

    def step_ended(self) -> None:
        """Handle the end of a step, whatever its outcome. ``Manager.positions`` has the committed positions."""
        ...


class StepData:
    """All data sources of a Manager, and their committed positions.

    Args:
        events: The event log, which records the samples of skipped steps.
    """

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self.batches = 0
        """Sum of contributors over all committed steps."""
        self.positions: dict[str, int] = {}
        """The positions of all groups that have ever contributed, as of the last committed step."""
        self._all: list[DataOfSteps] = []
        self.iteration = LoopPhase()
        """The phase of a loop over ``Manager.steps``."""
        self._phases = [self.iteration]
        """``iteration``, and the phase of each data source that has one."""
        self._own: dict[str, int] = {}
        """Positions after the running step."""
        self._is_spare = False
        """Whether this group was a spare in the step. Its loader follows the others' positions, but skips no samples."""

    def add(self, data: DataOfSteps) -> None:
        """Add a data source."""
        self._all.append(data)
        phase = getattr(data, "_phase", None)
        if isinstance(phase, LoopPhase):
            self._phases.append(phase)

    def __bool__(self) -> bool:
        return bool(self._all)

    def begin(self, loop: StepLoop, weight: float) -> None:
        """Begin the step, with weight 0 if a data source says that its batch must not count."""
        abstention = self._abstention()
        loop.begin(weight if abstention is None else 0.0)
        if abstention is not None:
            loop.core.abstain(abstention)

    def finish(
        self,
        loop: StepLoop,
        scalars: Mapping[str, float],
        positions: Mapping[str, int],
        reader_states: Sequence[pb.ReaderState],
    ) -> StepOutcome:
        """Finish the step with ``positions`` and the positions of all data sources."""
        abstention = self._abstention()
        if abstention is not None:
            loop.core.abstain(abstention)
        self._own = dict(positions)
        for data in self._all:
            self._own.update(data.positions())
        self._is_spare = loop.core.is_spare
        outcome = loop.finish(scalars, self._own, reader_states, self.loop_phase())
        if outcome.top_up:
            return outcome  # The step is still open.
        for phase in self._phases:
            if phase.steps is not None:
                phase.steps += 1
        for data in self._all:
            data.step_ended()
        return outcome

    def loop_phase(self) -> int:
        """Return how many steps the loop has finished since it drew its batch."""
        steps = min((phase.steps for phase in self._phases if phase.steps is not None), default=0)
        return steps if steps < MAX_LOOP_PHASE else 0

    def commit(self, outcome: StepOutcome) -> None:
        """Advance the positions by a committed step. Log the samples whose gradients were not applied."""
        is_unused = outcome.skipped or not outcome.contributed
        for name, end in self._own.items():
            has_advanced = outcome.positions.get(name) == end
            is_skipped = has_advanced and is_unused
            if is_skipped and not self._is_spare and counts_samples(name):
                start = self.positions.get(name, 0)
                self._events.emit("samples_skipped", step=outcome.head.step, data=name, start=start, end=end)
        self.positions.update(outcome.positions)
        if not outcome.replaced:
            self.batches += outcome.contributors

    def _abstention(self) -> str | None:
        for data in self._all:
            reason = data.abstention()
            if reason is not None:
                return reason
        return None
