"""The arithmetic of a step that equally fast groups share. Pure."""

from __future__ import annotations

import math
from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Sharing:
    """A run's groups and its batch. In the methods, ``present`` counts the groups that can compute, and is at least 1."""

    groups: int
    """All groups, including the hot spares."""
    batch: str
    num_microbatches: int
    """The micro-batches of a whole step. Without a constant batch, each group has one."""
    spares: int = 0
    max_micro_batches: int = 0
    min_groups: int = 1

    @property
    def active(self) -> int:
        """The groups that compute when none is absent."""
        return self.groups - self.spares

    @property
    def needed(self) -> int:
        """The fewest groups that take a step."""
        return self.groups if self.batch == "wait" else self.min_groups

    def load(self, present: int) -> int:
        """Return the micro-batches of the busiest group, for which all others wait."""
        if self.batch != "constant":
            return 1
        return min(
            math.ceil(self.num_microbatches / min(present, self.active)),
            self.max_micro_batches or self.num_microbatches,
        )

    def batch_kept(self, present: int) -> float:
        """Return the size of a step's batch, relative to that with all groups."""
        return self._computed(present) / self._computed(self.groups)

    def speed_kept(self, present: int) -> float:
        """Return the samples a second, relative to those with all groups, if a step is nothing but micro-batches."""
        if present < self.needed:
            return 0.0
        return self.batch_kept(present) * self.load(self.groups) / self.load(present)

    def _computed(self, present: int) -> int:
        return min(self.num_microbatches, min(present, self.active) * self.load(present))
