"""The numbers that decide which samples form a step. They are committed as positions, so every checkpoint has them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from torchft_plus.core.manager.training.step_data import NOT_DATA


class Layout(NamedTuple):
    """Two runs with equal layouts take the same steps, however many groups they have."""

    virtual_ranks: int
    accumulate: int
    batches: int
    """Batches of one virtual rank in an epoch; 0 for a stream."""

    @classmethod
    def stored(cls, positions: Mapping[str, int], name: str) -> Layout | None:
        """Return the layout of the loader ``name`` in ``Manager.positions``, or None if it has committed none."""
        keys = _keys(name)
        return cls(*(positions[key] for key in keys)) if all(key in positions for key in keys) else None

    def as_positions(self, name: str) -> dict[str, int]:
        """Inverse of ``stored``."""
        return dict(zip(_keys(name), self, strict=True))

    def describe(self, ranks: int) -> str:
        """Return the layout in the words of ``prepare``, for groups of ``ranks`` ranks."""
        groups, rest = divmod(self.virtual_ranks, ranks)
        size = f"{self.virtual_ranks} ranks in all" + ("" if rest else f" (virtual_groups={groups})")
        batches = f" and {self.batches} batches in an epoch" if self.batches else ""
        return f"{size}, accumulate={self.accumulate}{batches}"


def legacy_key(name: str) -> str:
    """Return the position that marks a run which began in version 0.2.0, once it has committed a layout too."""
    return f"{NOT_DATA}{name}: began without a layout"


def _keys(name: str) -> list[str]:
    return [f"{NOT_DATA}{name}: {field}" for field in ("virtual ranks", "accumulate", "batches")]
