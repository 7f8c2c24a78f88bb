"""Pure functions that decide which samples a replica group trains on, and in which order.

Each epoch is a permutation of the dataset that depends only on the seed and the epoch number. Virtual group
``g`` of ``n`` has every n-th sample of it, starting at ``g``. Their sizes differ by at most one sample, and nothing is
repeated to make them equal. The *position* of a virtual group counts its samples over all epochs.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass

import torch
import xxhash


@dataclass(frozen=True, slots=True)
class BatchRange:
    """One batch of a virtual group."""

    start: int
    """Position of its first sample."""
    end: int
    """Position after its last sample."""
    ends_epoch: bool


@dataclass(frozen=True, slots=True)
class GroupSamples:
    """The samples of one group.

    Raises:
        ValueError: the dataset is too small to give each rank one sample.
    """

    samples: int
    """Length of the dataset."""
    group: int
    groups: int
    ranks: int = 1
    """Data-parallel ranks of the group. They advance through the samples together."""
    seed: int = 0
    shuffle: bool = True

    def __post_init__(self) -> None:
        smallest = self.samples // self.groups
        if smallest < self.ranks:
            raise ValueError(
                f"{self.samples} samples are too few for {self.groups} groups of {self.ranks} ranks:"
                " every rank needs one in each epoch"
            )

    def size(self, group: int) -> int:
        """Return the number of samples per epoch of virtual group ``group``."""
        return (self.samples - group + self.groups - 1) // self.groups

    def indices(self, epoch: int) -> torch.Tensor:
        """Return this group's samples of ``epoch``, in order, as int64 indices into the dataset."""
        if not self.shuffle:
            return torch.arange(self.group, self.samples, self.groups)
        # A hash, because seed + epoch would give epoch 1 of seed 0 the order of epoch 0 of seed 1.
        seed = xxhash.xxh3_64_intdigest(f"{self.seed} {epoch}".encode()) >> 1
        order = torch.randperm(self.samples, generator=torch.Generator().manual_seed(seed))
        return order[self.group :: self.groups].clone()

    def parts(self, position: int, batch_size: int, epochs: int | None) -> Iterator[BatchRange]:
        """Yield the group's batches from ``position`` on. No batch crosses the end of an epoch.

        The last batch of an epoch holds the remainder. A remainder with fewer samples than ranks is merged into the
        previous batch.

        Args:
            position: position of the first sample.
            batch_size: samples per rank in a batch.
            epochs: number of epochs, or None for no end.

        Raises:
            ValueError: the epoch of ``position`` has fewer samples left than there are ranks.
        """
        size = self.size(self.group)
        whole = batch_size * self.ranks
        while epochs is None or position < epochs * size:
            epoch_end = (position // size + 1) * size
            if epoch_end - position < self.ranks:
                raise ValueError(
                    f"{epoch_end - position} samples of the epoch are left at position {position} for {self.ranks} ranks:"
                    " resume with as many ranks as before, or from the start of an epoch"
                )
            end = min(position + whole, epoch_end)
            if epoch_end - end < self.ranks:
                end = epoch_end
            yield BatchRange(position, end, end == epoch_end)
            position = end

    def batches(
        self, position: int, batch_size: int, epochs: int | None, rank: int = 0
    ) -> Iterator[list[int]]:
        """Yield, for each batch of ``parts``, the indices of the samples that ``rank`` reads."""
        size = self.size(self.group)
        shown = -1
        order = torch.empty(0, dtype=torch.int64)
        for part in self.parts(position, batch_size, epochs):
            epoch = part.start // size
            if epoch != shown:
                shown = epoch
                order = self.indices(epoch)
            first = epoch * size
            yield order[part.start - first + rank : part.end - first : self.ranks].tolist()
