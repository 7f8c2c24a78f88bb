"""The interface between loaders and their data, and the open readers of one rank.

The data is split into *shares*. A *position* is a number that says how far a share was read.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple, Protocol


class Read(NamedTuple):
    """A batch that was read from a source."""

    batch: Any
    end: int
    """Position in the share after this batch."""
    ends_epoch: bool


class Source(Protocol):
    """Gives the same batches for a share and a position in every process."""

    def read(self, share: int, position: int) -> Iterator[Read]:
        """Yield the batches of ``share`` from ``position`` on, at least to the end of the epoch."""
        ...


class Cursors:
    """Reads shares of a source, and opens a share again whenever it is asked for another position than the next.

    Args:
        source: the data.
        spans_epochs: the source's readers continue into the next epoch.
    """

    def __init__(self, source: Source, spans_epochs: bool = False) -> None:
        self._source, self._spans_epochs = source, spans_epochs
        self._open: dict[int, tuple[int, Iterator[Read]]] = {}
        """By share, the position of the next batch, and the reader that yields it."""

    def is_at(self, share: int, position: int) -> bool:
        """Return whether ``share`` is open at ``position``."""
        return share in self._open and self._open[share][0] == position

    def seek(self, share: int, position: int) -> None:
        """Open ``share`` at ``position`` and read its first batch, unless it is there. That can take long for a stream."""
        if not self.is_at(share, position):
            self._open.pop(share, None)  # This shuts down the previous reader's workers.
            reader = self._source.read(share, position)
            self._open[share] = position, itertools.chain(list(itertools.islice(reader, 1)), reader)

    def take(self, share: int, position: int, count: int) -> list[Read]:
        """Return the next ``count`` batches from ``position`` on, or fewer if the epoch ends."""
        self.seek(share, position)
        reader, reads = self._open.pop(share)[1], list[Read]()
        for read in reader:
            reads.append(read)
            if read.ends_epoch or len(reads) == count:
                if self._spans_epochs or not read.ends_epoch:
                    self._open[share] = read.end, reader
                break
        return reads

    def keep(self, shares: Collection[int] = ()) -> None:
        """Close all readers but those of ``shares``."""
        self._open = {share: opened for share, opened in self._open.items() if share in shares}


def with_ends(batches: Iterator[Any], position: int) -> Iterator[Read]:
    """Yield the rest of an epoch, where each batch advances ``position`` by one. Reads one batch ahead."""
    ahead = list(itertools.islice(batches, 1))
    while ahead:
        batch, ahead, position = ahead[0], list(itertools.islice(batches, 1)), position + 1
        yield Read(batch, position, not ahead)
