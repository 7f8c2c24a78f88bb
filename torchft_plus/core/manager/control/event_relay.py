"""Forwards the events of a group's ranks to the Lighthouse over existing connections, without blocking."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from lighthouse.client import LighthouseClient
from lighthouse.common import wire

FLUSH_EVERY_S = 0.2
KEPT_LINES = 2_000
"""The most lines kept while the Lighthouse is unreachable.

Older lines are dropped, and the Lighthouse counts them from the gap in the line numbers.
"""


class UnsentEvents:
    """The queue of one rank's event lines, from the threads that emit them to its control thread."""

    def __init__(self) -> None:
        self._lines: deque[bytes] = deque(maxlen=KEPT_LINES)
        self._is_due = False
        self.on_first: Callable[[], None] = lambda: None
        """Called only for the first line after each ``take``, so that events do not wake the control thread in every step."""

    def __len__(self) -> int:
        return len(self._lines)

    def put(self, line: bytes) -> None:
        """Queue a line (any thread)."""
        self._lines.append(line)
        if not self._is_due:
            self._is_due = True
            self.on_first()

    def take(self) -> list[bytes]:
        """Remove and return the queued lines, dropping any that are too long (control thread)."""
        self._is_due = False
        lines = [self._lines.popleft() for _ in range(len(self._lines))]
        return [line for line in lines if len(line) <= wire.MAX_EVENT_BYTES]


class EventRelay:
    """Numbers the event lines of all ranks in the leader, and buffers them while the Lighthouse is unreachable."""

    def __init__(self) -> None:
        # The unsent lines, each with its group rank. They are the last of the ``_added`` lines so far.
        self._lines: deque[tuple[int, bytes]] = deque(maxlen=KEPT_LINES)
        self._added = 0
        # The latest lines that were put on a stream. They are consecutive, and end before line ``_sent_end``.
        self._sent: deque[tuple[int, bytes]] = deque(maxlen=KEPT_LINES)
        self._sent_end = 0

    def add(self, group_rank: int, lines: Sequence[bytes]) -> None:
        """Queue lines from one rank's event log."""
        self._lines.extend((group_rank, line[: wire.MAX_EVENT_BYTES]) for line in lines)
        self._added += len(lines)

    def last_sent(self) -> wire.Events:
        """Return one batch of the lines that were sent last. A stream loses those that are in transit when it ends."""
        batch = wire.take_batch(reversed(self._sent))[::-1]
        return wire.Events(self._sent_end - len(batch), batch)

    def take_rest(self) -> wire.Events:
        """Remove and return the lines that were not sent."""
        rest = wire.Events(self._added - len(self._lines), tuple(self._lines))
        self._lines.clear()
        return rest

    def flush(self, client: LighthouseClient | None) -> None:
        """Send queued lines until none are left or the client accepts no more."""
        if client is None:
            return
        while batch := wire.take_batch(self._lines):
            first_line = self._added - len(self._lines)
            if not client.send_events(wire.Events(first_line, batch)):
                return
            if first_line != self._sent_end:
                self._sent.clear()  # Lines were dropped in between, and ``_sent`` must be consecutive.
            self._sent.extend(self._lines.popleft() for _ in batch)
            self._sent_end = first_line + len(batch)
