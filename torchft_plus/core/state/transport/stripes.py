"""Shares out the pieces of a download among its connections, and tracks which are verified. Thread-safe, without I/O."""

from __future__ import annotations

import threading
from collections.abc import Sequence

from torchft_plus.core.state.model.manifest import PIECE_BYTES

STRIPES_AHEAD = 2
"""Maximum number of outstanding stripes per connection."""
MAX_STRIPE_PIECES = 8
"""32 MiB: enough to hide a round trip, yet a limit on what the others wait for at the end if one donor slows down."""
_SHARE = 4


def pieces_between(start: int, end: int) -> list[tuple[int, int]]:
    """Cut the bytes ``[start, end)`` at the multiples of ``PIECE_BYTES``."""
    cuts = range((start // PIECE_BYTES + 1) * PIECE_BYTES, end, PIECE_BYTES)
    return list(zip([start, *cuts], [*cuts, end], strict=True)) if start < end else []


class Stripes:
    """Hands out ranges of pieces to the connections, largest first, and takes back what failed.

    Only the pieces that are wanted are numbered. One that borders on present bytes may be shorter than the others.

    Args:
        size_bytes: size of the data.
        present: byte ranges that need not be fetched, in order. They count as verified.
    """

    def __init__(self, size_bytes: int, present: Sequence[tuple[int, int]] = ()) -> None:
        self.size_bytes = size_bytes
        self._changed = threading.Condition()
        # The bytes ``[start, end)`` of each piece that must be fetched. A piece's number is its index here.
        self._pieces: list[tuple[int, int]] = []
        # The ranges ``[first, last)`` of pieces that wait to be taken, the next one last.
        # Invariant: each piece is either here, or in one range that is taken and not settled, or verified.
        self._wanted: list[tuple[int, int]] = []
        # The number of ranges that are taken and not settled.
        self._under_way = 0
        self._idle = 0
        # The verified byte ranges, beginning with the present ones. It only grows, which ``verified_since`` relies on.
        self._verified: list[tuple[int, int]] = []
        self._refetched_bytes = 0
        self._stopped = False
        done = 0
        for start, end in [*present, (size_bytes, size_bytes)]:
            if missing := pieces_between(done, start):
                self._wanted.append((len(self._pieces), len(self._pieces) + len(missing)))
                self._pieces += missing
            elif self._verified and self._verified[-1][1] == start:
                start = self._verified.pop()[0]
            if start < end:
                self._verified.append((start, end))
            done = end
        self._wanted.reverse()
        # The number of pieces that are not verified.
        self._left = len(self._pieces)
        self.present_bytes = sum(end - start for start, end in self._verified)
        self._verified_bytes = self.present_bytes

    def span(self, first: int, last: int) -> tuple[int, int]:
        """Return the bytes ``[start, end)`` of a range of pieces that ``take`` returned, or of a part of it."""
        return self._pieces[first][0], self._pieces[last - 1][1]

    def outside(self, share: Sequence[tuple[int, int]]) -> list[tuple[int, int]]:
        """Return the byte ranges of the data that lie outside the pieces of ``share``."""
        spans = sorted(self.span(first, last) for first, last in share if first < last)
        edges = [0, *(edge for span in spans for edge in span), self.size_bytes]
        return [(start, end) for start, end in zip(edges[::2], edges[1::2], strict=True) if start < end]

    @property
    def pieces(self) -> int:
        """Number of pieces to fetch in all."""
        return len(self._pieces)

    @property
    def complete(self) -> bool:
        """True if every piece is verified."""
        return self._left == 0

    @property
    def verified_bytes(self) -> int:
        """Bytes of the verified pieces."""
        return self._verified_bytes

    @property
    def refetched_bytes(self) -> int:
        """Bytes that were received and have to be received again."""
        return self._refetched_bytes

    @property
    def idle(self) -> int:
        """Number of connections that are waiting because all remaining pieces are in flight on others."""
        return self._idle

    def take(
        self,
        connections: int,
        least_pieces: int = 1,
        most_pieces: int = MAX_STRIPE_PIECES,
        *,
        wait: bool = True,
        within: Sequence[tuple[int, int]] | None = None,
    ) -> tuple[int, int] | None:
        """Take a range of pieces to fetch.

        The range is a quarter of a fair share, so that slower connections end up with less work. A single
        connection gets the maximum.

        Args:
            connections: Number of connections that share the work.
            least_pieces: Minimum for a connection known to be fast, for which small stripes cost more than waiting.
                Capped at a fair share.
            most_pieces: Maximum, for a connection known to be slow.
            wait: Whether to block while all remaining pieces are in flight elsewhere and might be requeued.
            within: The ranges of pieces that the connection's donor keeps, in order of preference. None for all.

        Returns:
            The range ``[first, last)`` of pieces. None if no work is left or, without ``wait``, if none is
                available now.
        """
        within = within or [(0, self.pieces)]
        with self._changed:
            found = self._find(within)
            while found is None and wait and self._under_way and not self._stopped:
                self._idle += 1
                self._changed.wait()
                self._idle -= 1
                found = self._find(within)
            if found is None or self._stopped:
                return None
            index, first, last = found
            waiting = sum(end - start for start, end in self._wanted)
            share = waiting if connections == 1 else waiting // (_SHARE * connections)
            count = max(min(least_pieces, waiting // connections), share, 1)
            count = min(count, most_pieces, last - first)
            start, end = self._wanted[index]
            self._wanted[index : index + 1] = [
                (a, b) for a, b in ((first + count, end), (start, first)) if a < b
            ]
            self._under_way += 1
            return first, first + count

    def _find(self, within: Sequence[tuple[int, int]]) -> tuple[int, int, int] | None:
        """Return the index of the next wanted range that overlaps ``within``, and the overlap."""
        for low, high in within:
            for index in reversed(range(len(self._wanted))):
                wanted_first, wanted_last = self._wanted[index]
                first = max(low, wanted_first)
                last = min(high, wanted_last)
                if first < last:
                    return index, first, last
        return None

    def settle(self, first: int, last: int, bad: list[int], received_bytes: int) -> None:
        """Finish a range that ``take`` returned.

        Args:
            first: Start of the range.
            last: End of the range.
            bad: The pieces to requeue. All others count as verified.
            received_bytes: Number of bytes received for the range.
        """
        with self._changed:
            good_bytes = 0
            start = first
            for piece in [*sorted(bad), last]:
                if start < piece:
                    span = self.span(start, piece)
                    self._verified.append(span)
                    good_bytes += span[1] - span[0]
                    self._left -= piece - start
                if piece < last:
                    self._wanted.append((piece, piece + 1))
                start = piece + 1
            self._verified_bytes += good_bytes
            self._refetched_bytes += max(0, received_bytes - good_bytes)
            self._under_way -= 1
            self._changed.notify_all()

    def stop(self) -> None:
        """Stop handing out stripes."""
        with self._changed:
            self._stopped = True
            self._changed.notify_all()

    def verified_since(self, count: int) -> list[tuple[int, int]]:
        """Return the verified byte ranges in the order of verification, skipping the first ``count``."""
        with self._changed:
            return self._verified[count:]
