"""Sends the values that a forward changes with each step, and reports those that may differ from the stock job's."""

from __future__ import annotations

import json
import logging
from collections.abc import Mapping

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.manager import Manager
from torchft_plus.core.manager.training.outcome import StepOutcome, StepPlan
from torchft_plus.core.state.model.attributes import listed
from torchft_plus.core.state.model.forward_values import Rows
from torchft_plus.core.state.model.registry import attributes_of
from torchft_plus.scripting.watch.marks import marks_of
from torchft_plus.scripting.watch.tensor_inventory import Declarations

logger = logging.getLogger(__name__)

_NOTE = "forward values "
_MOST_VALUES = 2048
"""Of all virtual ranks together, because every rank receives them with every commit."""


class ForwardChanges(StepObserver):
    """Connects ``ForwardValues`` to the steps of ``manager``."""

    stage = Stage.SCRIPT

    def __init__(self, manager: Manager, declared: Declarations) -> None:
        self._manager = manager
        self._declared = declared
        self._values = attributes_of(manager.state).forwards
        self._values.search_with(self._look)

    def _look(self) -> dict[str, object]:
        buffers = [buffer for model in self._declared.written for buffer in model.buffers]
        for buffer in buffers:
            buffer.look()
        # A part of an accumulation lacks the writes of the batches before it.
        followed = () if self._values.has_split else {one.place for one in buffers if one.follows_ddp}
        return marks_of(
            attributes_of(self._manager.state).modules.by_path, self._declared.unreduced, followed
        )

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        ranks = self._manager.ranks
        policy = job_of(self._manager).step.calls.policy
        self._values.most_carried = _MOST_VALUES // max(1, policy.shards * ranks.size)
        rank = plan.shards[0] * ranks.size + ranks.rank if policy.wait and plan.shards else None
        self._values.step_begins(plan.step - 1, rank, counts=not plan.catching_up)

    def notes(self) -> Mapping[str, float]:
        rows = self._values.results()
        return {_NOTE + json.dumps(rows, separators=(",", ":")): 1.0} if rows else {}

    def step_finished(self, outcome: StepOutcome) -> None:
        if not outcome.applied:
            self._values.step_ended(None if outcome.refused else {})

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        rows: Rows = {}
        for name in notes:
            if name.startswith(_NOTE):
                rows |= json.loads(name.removeprefix(_NOTE))
        self._values.step_ended(rows)
        if outcome.contributed and (keys := self._values.take_named()):
            text = (
                f"the model's forward changes {listed(keys)}, and this process has not run the same forwards as one rank "
                "of the stock job. If the loss depends on earlier forwards in this way, keep the value in a persistent "
                "buffer. If it is only logged, or overwritten before it is read, the model is not affected"
            )
            logger.warning("%s", text)
            job_of(self._manager).events.warn(
                text,
                Reservation(
                    Code.FORWARD_CHANGES_STATE,
                    f"the forward changes {listed(keys)}, which may have differed from the stock job's",
                ),
            )
