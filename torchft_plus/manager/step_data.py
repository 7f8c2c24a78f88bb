"""The data that a Manager's steps carry the positions of."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Protocol

from lighthouse.events import EventLog
from torchft_plus.manager.outcome import StepOutcome
from torchft_plus.manager.step_loop import StepLoop
from torchft_plus.pb import peer_pb2 as pb


class DataOfSteps(Protocol):
    """Data whose position is committed with the steps that trained on it (``Manager.follow``). For the training thread."""

    def objection(self) -> str | None:
        """Why what it gave for the running step must not count, or None. Asked when the step starts, and when it ends."""
        ...

    def positions(self) -> Mapping[str, int]:
        """Positions after the running step, by name, if that is committed."""
        ...

    def step_ended(self) -> None:
        """The step has ended, in whatever way: ``Manager.positions`` says where the data stands."""
        ...


class StepData:
    """All data of a Manager.

    Args:
        events: where samples are told that a skipped step was given.
    """

    def __init__(self, events: EventLog) -> None:
        self._events = events
        self._all: list[DataOfSteps] = []
        self._own: dict[str, int] = {}
        """Positions after the running step."""

    def add(self, data: DataOfSteps) -> None:
        """Ask this one, too."""
        self._all.append(data)

    def __bool__(self) -> bool:
        return bool(self._all)

    def begin(self, loop: StepLoop, weight: float) -> None:
        """Begin the step; without weight if what was given for it must not count."""
        objection = self._objection()
        loop.begin(weight if objection is None else 0.0)
        if objection is not None:
            loop.object(objection)

    def finish(
        self,
        loop: StepLoop,
        scalars: Mapping[str, float],
        positions: Mapping[str, int],
        reader_states: Sequence[pb.ReaderState],
    ) -> StepOutcome:
        """Finish the step with these positions and those of all data."""
        objection = self._objection()
        if objection is not None:
            loop.object(objection)
        self._own = dict(positions)
        for data in self._all:
            self._own.update(data.positions())
        outcome = loop.finish(scalars, self._own, reader_states)
        for data in self._all:
            data.step_ended()
        return outcome

    def tell_skipped(self, outcome: StepOutcome, before: Mapping[str, int]) -> None:
        """If the step moves this group's data although its gradients were not applied: say which samples that were.

        Args:
            outcome: how the step ended.
            before: the positions before it.
        """
        for name, end in self._own.items():
            if outcome.positions.get(name) == end and (outcome.skipped or not outcome.contributed):
                start = before.get(name, 0)
                self._events.emit("samples_skipped", step=outcome.head.step, data=name, start=start, end=end)

    def _objection(self) -> str | None:
        reasons = (data.objection() for data in self._all)
        return next((reason for reason in reasons if reason is not None), None)
