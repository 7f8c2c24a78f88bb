"""Pure arithmetic of ``EpochDataLoader``: which samples each rank of the job reads from a position on.

A *position* is ``epoch * samples + offset``, where ``offset`` counts the samples of the epoch's order that all ranks
together have passed. It does not depend on the batch size or the number of ranks, so a job can resume with others.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch

from torchft_plus.scripting.loaders.indexed.sampling import Order

_BATCHES_AT_ONCE = 64


@dataclass(frozen=True, slots=True)
class EpochPlan:
    """Splits epochs exactly as torch's ``DataLoader`` does with a ``DistributedSampler`` over ``ranks`` ranks."""

    samples: int
    ranks: int
    """Data-parallel ranks of all groups together."""
    batch_size: int
    drop_last: bool = False
    """Drop an epoch's last batch if it is incomplete."""
    pad: bool = True
    """Give all ranks equally many samples by repeating the epoch's first ones. Otherwise drop its last ones."""

    def batches_left(self, position: int) -> int:
        """Return the number of batches per rank from ``position`` to the end of its epoch."""
        own = self.samples_left(position)
        return own // self.batch_size if self.drop_last else -(-own // self.batch_size)

    def first_readable(self, position: int) -> int:
        """Return ``position``, or the start of the next epoch if the rest of this one gives no batch."""
        return position if self.batches_left(position) else self._next_epoch(position)

    def after_batch(self, position: int) -> int:
        """Return the position after the batch that starts at ``position``."""
        if self.batches_left(position) == 1:
            return self._next_epoch(position)
        return position + self.ranks * self.batch_size

    def batches(self, order: torch.Tensor | Order, position: int, rank: int) -> Iterator[list[int]]:
        """Yield the dataset indices of ``rank``'s batches up to the end of the epoch, whose order is ``order``."""
        count = min(self.samples_left(position), self.batches_left(position) * self.batch_size)
        at_once = _BATCHES_AT_ONCE * self.batch_size
        for start in range(0, count, at_once):
            places = position + rank + self.ranks * torch.arange(start, min(start + at_once, count))
            own: list[int] = order[places % self.samples].tolist()  # pyright: ignore[reportUnknownMemberType]
            for first in range(0, len(own), self.batch_size):
                yield own[first : first + self.batch_size]

    def samples_left(self, position: int) -> int:
        """Return the number of samples per rank from ``position`` to the end of its epoch."""
        left = self._next_epoch(position) - position
        return -(-left // self.ranks) if self.pad else left // self.ranks

    def _next_epoch(self, position: int) -> int:
        return (position // self.samples + 1) * self.samples
