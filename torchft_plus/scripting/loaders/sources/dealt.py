"""Data that one rank reads for all, as under Accelerate's ``dispatch_batches``.

Each process reads the stream once for all virtual ranks, so a group that takes a rank over reads nothing again.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from typing import Any

from torchft_plus.scripting.loaders.sources.source import Cursors, Read


class Dealt(ABC):
    """What a loader function returns for such data. Its items are *rounds*, which hold a batch for every rank."""

    base_dataloader: Any

    def __iter__(self) -> Iterator[Any]:
        return self.rounds(iter(self.base_dataloader))

    def __len__(self) -> int:
        raise TypeError("the number of rounds is unknown")

    @abstractmethod
    def rounds(self, batches: Iterator[Any]) -> Iterator[Any]:
        """Join the batches of ``base_dataloader``, without reading ahead."""

    @abstractmethod
    def part(self, round: Any, rank: int, padding: Callable[[], Any] | None) -> Any:
        """Return a copy of the batch of ``rank``. For an epoch's last round, ``padding`` returns its first."""


class _OneRank:
    def __init__(self, read: Callable[[int], Iterator[Read]]) -> None:
        self._read = read

    def read(self, virtual_rank: int, position: int) -> Iterator[Read]:
        return self._read(position)


class Rounds:
    """Reads each round once for all virtual ranks of a process, so that taking over another rank costs nothing.

    Args:
        read: yields the rounds from a position to the end of its epoch.
        committed: returns the position before which no round is needed any more.
    """

    def __init__(self, read: Callable[[int], Iterator[Read]], committed: Callable[[], int]) -> None:
        self._cursor = Cursors(_OneRank(read))
        self._committed = committed
        self._read: dict[int, Read] = {}
        """The rounds by position."""

    def take(self, position: int) -> Read | None:
        """Return the round at ``position``, or None after the last."""
        committed = self._committed()
        self._read = {at: kept for at, kept in self._read.items() if at >= committed}
        if position not in self._read:
            reads = self._cursor.take(0, position, 1)
            if not reads:
                return None
            self._read[position] = reads[0]
        return self._read[position]

    def since(self, position: int) -> list[Any]:
        """Return the rounds that were taken from ``position`` on."""
        return [read.batch for at, read in self._read.items() if at >= position]

    def is_at(self, position: int) -> bool:
        """Return whether the round at ``position`` needs no seek."""
        return position in self._read or self._cursor.is_at(0, position)

    def close(self) -> None:
        """Forget all that was read."""
        self._read = {}
        self._cursor.keep()
