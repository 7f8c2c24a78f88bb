"""The interface between loaders and their data, and the open readers of one rank.

The data is split among virtual ranks. A *position* says how far the data of one has been read. The loaders that split
their data by group, such as ``CommittedDataLoader``, pass the index of a virtual group instead.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Iterator
from typing import Any, NamedTuple, Protocol

from torchft_plus.core.data.sources.closing import close_reader
from torchft_plus.core.data.sources.held import held


class Read(NamedTuple):
    """A batch that was read from a source."""

    batch: Any
    end: int
    """The position after this batch."""
    ends_epoch: bool


class BatchSource(Protocol):
    """Gives the same batches for a virtual rank and a position in every process."""

    def read(self, virtual_rank: int, position: int, /) -> Iterator[Read]:
        """Yield the batches of ``virtual_rank`` from ``position`` on, at least to the end of the epoch."""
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
    """Keeps a reader open for each virtual rank in use, and reopens it if a read does not continue where the last one ended.

    Args:
        source: the data.
        spans_epochs: the source's readers continue into the next epoch.
    """

    def __init__(self, source: BatchSource, spans_epochs: bool = False) -> None:
        self._source = source
        self._spans_epochs = spans_epochs
        self._open: dict[int, _Cursor] = {}

    def is_at(self, virtual_rank: int, position: int) -> bool:
        """Return whether ``virtual_rank`` is open at ``position``."""
        return virtual_rank in self._open and self._open[virtual_rank].position == position

    def seek(self, virtual_rank: int, position: int) -> None:
        """Open ``virtual_rank`` at ``position`` and read its first batch, unless it is there. That can take long for a stream."""
        if (cursor := self._open.get(virtual_rank)) and cursor.last and cursor.last[0] == position:
            self._open[virtual_rank] = _Cursor(position, [cursor.last[1]], cursor.reader)
        elif not self.is_at(virtual_rank, position):
            self._close(virtual_rank)
            reader = self._source.read(virtual_rank, position)
            self._open[virtual_rank] = _Cursor(position, list(itertools.islice(reader, 1)), reader)

    def take(self, virtual_rank: int, position: int, count: int) -> list[Read]:
        """Return the next ``count`` batches from ``position`` on, or fewer if the epoch ends."""
        self.seek(virtual_rank, position)
        cursor = self._open.pop(virtual_rank)
        reads: list[Read] = []
        for read in itertools.chain(cursor.ahead, cursor.reader):
            reads.append(read)
            if read.ends_epoch or len(reads) == count:
                if self._spans_epochs or not read.ends_epoch:
                    self._open[virtual_rank] = _Cursor(read.end, [], cursor.reader)
                else:
                    close_reader(cursor.reader)
                break
        return reads

    def peek(self, virtual_rank: int, position: int) -> list[Read]:
        """Return the batch that ``take`` would begin with, or nothing unless ``virtual_rank`` is open at ``position``."""
        if not self.is_at(virtual_rank, position):
            return []
        cursor = self._open[virtual_rank]
        if not cursor.ahead:
            cursor.ahead.extend(itertools.islice(cursor.reader, 1))
        return list(cursor.ahead)

    def may_repeat(self, virtual_rank: int, position: int, read: Read) -> None:
        """Keep the one batch that was just taken at ``position``, so that taking it again does not open ``virtual_rank`` again."""
        if virtual_rank in self._open:
            self._open[virtual_rank] = self._open[virtual_rank]._replace(
                last=(position, read._replace(batch=held(read.batch)))
            )

    def keep(self, virtual_ranks: Collection[int] = ()) -> None:
        """Close all readers but those of ``virtual_ranks``."""
        for virtual_rank in self._open.keys() - virtual_ranks:
            self._close(virtual_rank)

    def _close(self, virtual_rank: int) -> None:
        if cursor := self._open.pop(virtual_rank, None):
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
