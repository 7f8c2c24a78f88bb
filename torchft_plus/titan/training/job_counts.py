"""The token counts of the whole job's step, which the stock job sums over its ranks before the first forward.

The main loss needs only a group's own count, because the groups' gradients are weighted by that. Further objectives and
auxiliary losses need the ratios of the job's counts, and a user's engine may read them. Only then are they exchanged.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from contextlib import closing

import torch

from torchft_plus.core.data.randomness.seeding import generators_kept
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import VirtualGroup
from torchft_plus.titan.training.reader import VirtualGroupReader
from torchft_plus.titan.training.token_counts import TokenCounter
from torchft_plus.titan.training.training_state import TrainingState

_NOTE = "needs token counts"


class JobCounts(StepObserver):
    """Each group reports the counts of the data that it reads, and counts that of a late or absent group by itself.

    Args:
        context: The rank's context.
        counter: Sums counts over the ranks of this group.
        state: Tells all groups alike whether their batches have needed the counts.
    """

    def __init__(self, context: Context, counter: TokenCounter, state: TrainingState) -> None:
        self._context = context
        self._counter = counter
        self._state = state
        self._known: tuple[int, torch.Tensor] | None = None
        """The last step that was counted, with its counts."""
        self.were_needed = False
        """Set once the loss of one of this rank's batches has depended on them."""

    @property
    def are_possible(self) -> bool:
        """Whether every step has all virtual groups, and this group could read any of them."""
        return self._context.batch != "elastic" and self._context.loaders.is_from_config

    @property
    def are_due(self) -> bool:
        """Whether the running step exchanges its counts. A launch's first step does, to find out whether the others must."""
        port = self._context.port
        may_be_needed = port.counts_repair_loss and self._state.needs_counts is not False
        return self.are_possible and (port.wraps_backward or may_be_needed)

    def of_step(
        self,
        virtual_groups: int,
        batches: int,
        at_hand: Callable[[], Mapping[int, torch.Tensor]],
        is_alone: bool = False,
    ) -> torch.Tensor:
        """Return the sum of ``TrainerPort.token_counts_of`` over the running step. Collective within the group.

        Args:
            virtual_groups: Their number.
            batches: The number of batches that the step takes from each.
            at_hand: Returns the counts of the virtual groups that this group has read.
            is_alone: True if this group lacks the state, so that the others do not share work with it.
        """
        context = self._context
        if self._known is not None and self._known[0] == context.step:
            return self._known[1]
        texts = {index: json.dumps(row.tolist()) for index, row in at_hand().items()}

        def count(index: int) -> str:
            return json.dumps(self._count(VirtualGroup(index, virtual_groups), batches).tolist())

        if is_alone or context.manager.quorum_size() == 1:
            results = [texts.get(index) or count(index) for index in range(virtual_groups)]
        else:
            results = job_of(context.manager).peers.share_work("tokens", virtual_groups, count, at_hand=texts)
        self._known = (context.step, torch.tensor(list(map(json.loads, results))).sum(0))
        return self._known[1]

    def _count(self, virtual_group: VirtualGroup, batches: int) -> torch.Tensor:
        context = self._context
        with context.manager.phase("counting tokens"), generators_kept():
            loader = context.loaders.further(virtual_group)
            with closing(VirtualGroupReader(context, loader, virtual_group, follows=True)) as reader:
                reader.seek()
                return self._counter.count([reader.batches.prefetch(batches)])[0]

    def notes(self) -> Mapping[str, float]:
        """See ``StepObserver``."""
        return {_NOTE: 1.0} if self.were_needed else {}

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        """See ``StepObserver``."""
        if self._context.port.counts_repair_loss:
            self._state.needs_counts = bool(self._state.needs_counts or _NOTE in notes)


def share_of(own: torch.Tensor, whole: torch.Tensor) -> float:
    """Return the weight of some batches in a step whose losses need all its counts. The weights add up to 1.

    Batches without a label must have weight too, because their routed tokens count in an auxiliary loss.
    """
    return float(own.sum()) / max(1.0, float(whole.sum()))
