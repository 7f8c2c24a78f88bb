"""Refuses groups that read the same data from a dataloader which the trainer has built by itself."""

from __future__ import annotations

from collections.abc import Mapping

import torch.distributed as dist

from lighthouse.common import policy
from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.config import ConfigError
from torchft_plus.core.data.checks.batch_digest import digest_of
from torchft_plus.core.manager.job.observers import StepObserver
from torchft_plus.core.manager.job.services import job_of
from torchft_plus.core.manager.training.outcome import StepOutcome
from torchft_plus.titan.training.context import Context
from torchft_plus.titan.training.data import CommittedBatches

_PREFIX = "first batch "
_CAUSE = (
    "several groups read the same batches, because the trainer's own dataloader is split only among the ranks of one"
    " group. Build it in config.dataloader, which gets the stock job's dp_rank and dp_world_size"
)


class SameData(StepObserver):
    """Compares the groups' batches in this process's first step, before that step is applied."""

    def __init__(self, context: Context, batches: CommittedBatches) -> None:
        self._context = context
        self._batches = batches
        self._has_compared = False

    def notes(self) -> Mapping[str, float]:
        """See ``StepObserver``."""
        if self._has_compared or dist.get_rank() != 0 or not self._batches.given:
            return {}
        digest = digest_of(self._batches.given)
        return {f"{_PREFIX}{digest}": 1.0} if digest else {}

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        """See ``StepObserver``. Raises ConfigError in all groups."""
        if self._has_compared:
            return
        self._has_compared = True
        if not any(name.startswith(_PREFIX) and groups > 1 for name, groups in notes.items()):
            return
        if Code.SAME_DATA not in job_of(self._context.manager).differences.accepted:
            raise ConfigError(policy.refusal(Code.SAME_DATA, _CAUSE))
        reservation = Reservation(Code.SAME_DATA, "groups trained on the same data", is_known=True)
        self._context.warn(_CAUSE, reservation)
