"""The interface between loaders and their data, and the open readers of one rank.

The data is split into *shares*. A *position* is a number that says how far a share was read.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple, Protocol

from torchft_plus.data.sources.closing import close_reader
from torchft_plus.data.sources.held import held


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


class _Cursor(NamedTuple):
    position: int
    """The position of the next batch."""
    ahead: list[Read]
    """That batch, if it has been taken from ``reader`` already."""
    reader: Iterator[Read]
    last: tuple[int, Read] | None = None
    """A copy of the batch before, with its position, if that may be asked for again."""


class Cursors:
    """Reads shares of a source, and opens a share again whenever it is asked for another position than the next.

    Args:
        source: the data.
        spans_epochs: the source's readers continue into the next epoch.
    """

    def __init__(self, source: Source, spans_epochs: bool = False) -> None:
        self._source, self._spans_epochs = source, spans_epochs
        self._open: dict[int, _Cursor] = {}

    def is_at(self, share: int, position: int) -> bool:
        """Return whether ``share`` is open at ``position``."""
        return share in self._open and self._open[share].position == position

    def seek(self, share: int, position: int) -> None:
        """Open ``share`` at ``position`` and read its first batch, unless it is there. That can take long for a stream."""
        if (cursor := self._open.get(share)) and cursor.last and cursor.last[0] == position:
            self._open[share] = _Cursor(position, [cursor.last[1]], cursor.reader)
        elif not self.is_at(share, position):
            self._close(share)
            reader = self._source.read(share, position)
            self._open[share] = _Cursor(position, list(itertools.islice(reader, 1)), reader)

    def take(self, share: int, position: int, count: int) -> list[Read]:
        """Return the next ``count`` batches from ``position`` on, or fewer if the epoch ends."""
        self.seek(share, position)
        cursor = self._open.pop(share)
        reads: list[Read] = []
        for read in itertools.chain(cursor.ahead, cursor.reader):
            reads.append(read)
            if read.ends_epoch or len(reads) == count:
                if self._spans_epochs or not read.ends_epoch:
                    self._open[share] = _Cursor(read.end, [], cursor.reader)
                else:
                    close_reader(cursor.reader)
                break
        return reads

    def may_repeat(self, share: int, position: int, read: Read) -> None:
        """Keep the one batch that was just taken at ``position``, so that taking it again does not open ``share`` again."""
        if share in self._open:
            self._open[share] = self._open[share]._replace(
                last=(position, read._replace(batch=held(read.batch)))
            )

    def keep(self, shares: Collection[int] = ()) -> None:
        """Close all readers but those of ``shares``."""
        for share in self._open.keys() - shares:
            self._close(share)

    def _close(self, share: int) -> None:
        if cursor := self._open.pop(share, None):
            close_reader(cursor.reader)


def with_ends(batches: Iterator[Any], position: int, certain: int = 0) -> Iterator[Read]:
    """Yield the rest of an epoch, where each batch advances ``position`` by one.

    This reads one batch ahead, except in the first ``certain`` batches, which are known not to be the last.
    """
    try:
        for batch in itertools.islice(batches, max(certain, 0)):
            position += 1
            yield Read(batch, position, False)
        ahead = list(itertools.islice(batches, 1))
        while ahead:
            batch, ahead, position = ahead[0], list(itertools.islice(batches, 1)), position + 1
            yield Read(batch, position, not ahead)
    finally:
        close_reader(batches)
