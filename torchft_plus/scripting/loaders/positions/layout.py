"""The numbers that decide which samples form a step. They are part of the run record."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from torchft_plus.core.manager.record_encoding import loader_fields


class Layout(NamedTuple):
    """Two runs with equal layouts take the same steps, however many groups they have."""

    virtual_ranks: int
    accumulate: int
    batches: int
    """Batches of one virtual rank in an epoch; 0 for a stream."""

    @classmethod
    def stored(cls, positions: Mapping[str, int], name: str) -> Layout | None:
        """Return the layout of the loader ``name`` in ``Manager.positions``, or None if it has committed none."""
        numbers = loader_fields(name).layout.read(positions)
        return None if numbers is None else cls(*numbers)

    def as_positions(self, name: str) -> dict[str, int]:
        """Inverse of ``stored``."""
        return loader_fields(name).layout.entries(self)

    def describe(self, ranks: int) -> str:
        """Return the layout in the words of ``prepare``, for groups of ``ranks`` ranks."""
        groups, rest = divmod(self.virtual_ranks, ranks)
        size = f"{self.virtual_ranks} ranks in all" + ("" if rest else f" (virtual_groups={groups})")
        batches = f" and {self.batches} batches in an epoch" if self.batches else ""
        return f"{size}, accumulate={self.accumulate}{batches}"
