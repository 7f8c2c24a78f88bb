"""Detects a loader function that gives all virtual ranks the same batches.

Equal gradients show that too, but not with dropout, nor while one group computes for all.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.data.checks.batch_digest import digest_of
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.training.outcome import StepOutcome

logger = logging.getLogger(__name__)

_WATCHED_STEPS = 4


class SameBatches(StepObserver):
    """Compares the batches of the first two virtual groups, and of those that this group computes, in the first steps of a process.

    The digests must be equal in two steps, and differ between those. Otherwise they may not show what the batches hold.

    The stock job's ranks may have equal batches too, so this is only a suspicion. But if the ranks of one group have
    different batches, the data is split, and by the wrong rank.

    Args:
        job: has the notes.
        name: the loader's name.
        rank: this process's data-parallel rank within its group.
    """

    stage = Stage.DATA

    def __init__(self, job: JobServices, name: str, rank: int) -> None:
        self._job = job
        self._rank = rank
        self._key = f"batches of {name}"
        self._steps_left = _WATCHED_STEPS if job.settings.group_rank == 0 or rank == 1 else 0
        self._ranks_differ = False
        self._common: set[int] = set()
        self._own: dict[int, int] = {}
        """The digests of the running step, by virtual group."""

    def read(self, virtual_group: int, batch: object) -> None:
        """Call with the first batch of a virtual group in the running step."""
        if self._steps_left:
            self._own[virtual_group] = digest_of(batch)
            if virtual_group < 2:
                self._job.step.notes.offer(self._key, [self._rank, virtual_group, self._own[virtual_group]])

    def step_committed(self, outcome: StepOutcome, notes: Mapping[str, float]) -> None:
        if not self._steps_left:
            return
        self._steps_left -= 1
        offers: list[tuple[int, int, int]] = self._job.step.notes.offered(self._key)
        of_first_rank = {group: digest for rank, group, digest in offers if rank == 0} | self._own
        self._own = {}
        if self._rank:
            return
        self._ranks_differ |= any(of_first_rank.get(group, digest) != digest for _, group, digest in offers)
        digests = Counter(of_first_rank.values())
        self._common.update(digest for digest, count in digests.most_common(1) if count > 1)
        if len(self._common) > 1:
            self._steps_left = 0
            text = (
                "different virtual ranks get identical batches. Split the data by the rank that the loader function is "
                "given, or by dist.get_rank() while the loader is built or read. Elsewhere that is the rank within one group. "
                "For random samples, use a generator such as torch.Generator().manual_seed(seed + rank)"
            )
            logger.warning("%s", text)
            reservation = Reservation(
                Code.SAME_DATA, "groups trained on the same data", is_guess=not self._ranks_differ
            )
            self._job.differences.report(reservation, text, is_trained=True)
