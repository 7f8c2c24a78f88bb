"""Where a run has entered its data, if it began from a stock job's checkpoint. It is part of the run record."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from torchft_plus.core.manager.record_encoding import loader_fields


class Entry(NamedTuple):
    """What a framework reads first when it resumes. Its loaders are new, so their generators have seen no earlier epoch."""

    epoch: int = 0
    batches: int = 0
    """The batches of each rank that count as done in ``epoch``."""
    first_read: int = 0
    """The batch of the loader that follows those. It is lower if the framework does not skip them."""
    sets_sampler_epoch: bool = True
    """False if the samplers do not learn ``epoch``, so that it has the order of the first one."""

    @classmethod
    def stored(cls, positions: Mapping[str, int], name: str) -> Entry:
        """Return the entry of the loader ``name`` in ``Manager.positions``. By default it is the start of the data."""
        if (numbers := loader_fields(name).entry.read(positions)) is None:
            return cls()
        epoch, batches, first_read, sets_sampler_epoch = numbers
        return cls(epoch, batches, first_read, bool(sets_sampler_epoch))

    def as_positions(self, name: str) -> dict[str, int]:
        """Inverse of ``stored``."""
        return loader_fields(name).entry.entries(self)

    def batch_to_read(self, epoch: int, done: int) -> int:
        """Return the batch of the loader that follows ``done`` batches of ``epoch``."""
        if epoch == self.epoch and done >= self.batches:
            return done - self.batches + self.first_read
        return done

    def repetition(self) -> str:
        """Return why samples of ``epoch`` may be trained on twice, or an empty string."""
        if self.first_read < self.batches:
            return f"the rest of epoch {self.epoch} reads the data from its first batch again"
        if self.epoch and self.batches and not self.sets_sampler_epoch:
            return f"the rest of epoch {self.epoch} is not shuffled as its first {self.batches} batches were"
        return ""
