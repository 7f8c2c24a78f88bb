"""Detects a loader function that gives all virtual ranks the same batches.

Equal gradients show that too, but not with dropout, nor while one group computes for all.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Mapping

from torchft_plus.data.batch_digest import contents_of
from torchft_plus.manager.job.observers import StepObserver
from torchft_plus.manager.job.services import JobServices
from torchft_plus.manager.training.outcome import StepOutcome
from torchft_plus.manager.training.step_data import SAME_DATA

logger = logging.getLogger(__name__)

_WATCHED_STEPS = 4


class SameBatches(StepObserver):
    """Compares the batches of the first two shards in the first steps of a process.

    The digests must be equal in two steps, and differ between those. Otherwise they may not show what the batches hold.
    """

    def __init__(self, job: JobServices, name: str) -> None:
        self._job, self._key = job, f"batches of {name}"
        self._steps_left = _WATCHED_STEPS if job.settings.group_rank == 0 else 0
        self._common: set[str] = set()

    def read(self, shard: int, batch: object) -> None:
        """Call with the first batch of a shard in the running step."""
        if self._steps_left and shard < 2:
            with contextlib.suppress(RuntimeError, TypeError, ValueError):  # For example, a sparse tensor.
                self._job.notes.offer(self._key, [shard, str(tuple(contents_of(batch)))])

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        if not self._steps_left:
            return
        self._steps_left -= 1
        digests: dict[int, str] = dict(self._job.notes.offered(self._key))
        if len(digests) == 2 and digests[0] == digests[1]:
            self._common.add(digests[0])
        if len(self._common) > 1:
            self._steps_left = 0
            text = (
                "different virtual ranks get identical batches. Split the data by the rank that the loader function is "
                "given, or by dist.get_rank() while the loader is built or read. Elsewhere that is the rank within one group. "
                "For random samples, use a generator such as torch.Generator().manual_seed(seed + rank)"
            )
            logger.warning("%s", text)
            self._job.emit("warning", text=text, reservation=SAME_DATA)
