"""Keeps the order of a communicator's collectives the same on every member when some become ready late.

A communicator matches collectives by their order. In a two-stage reduction, the second collective is ready only once the
first has ended and its result has been processed, which happens at a different time on each member. So its position is
reserved in advance, from the order of calls alone, and later collectives wait for it.
"""

from __future__ import annotations

import threading
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass

from torchft_plus.core.communicators.operation import PostedOperation

Start = Callable[[], PostedOperation]
"""Posts a collective. Never blocks, never raises."""

AHEAD = 2
"""How many later first stages may be posted before a reduction's second stage. They overlap with its computation."""


@dataclass(slots=True)
class _Collective:
    """A queued collective. It is posted once ``start`` is set and all earlier ones are posted."""

    operation: PostedOperation
    start: Start | None = None


class Place:
    """The reserved position of a second stage in the posting order."""

    def __init__(self, order: PostingOrder) -> None:
        self._order = order
        self._entry = _Collective(PostedOperation())

    def take(self, start: Start) -> PostedOperation:
        """Post the second stage as soon as all earlier collectives are posted. Call it once, from any thread."""
        return self._order._fill(self._entry, start)  # pyright: ignore[reportPrivateUsage]


class PostingOrder:
    """Orders the collectives of one communicator. Thread-safe and non-blocking.

    First stages and plain collectives are posted in call order. A second stage follows the first stages of the next ``ahead``
    reductions, or the first stage of a reduction that is reserved as the last, whichever comes first.
    """

    def __init__(self, ahead: int = AHEAD) -> None:
        self._ahead = ahead
        self._lock = threading.Lock()
        self._entries: deque[_Collective] = deque()
        """The collectives that have their place and are not posted yet, in order."""
        self._without_place: deque[_Collective] = deque()
        """Second stages whose place depends on what is called next."""
        self._posting = False
        """True while a thread drains the queue. If it is False, the first entry is not ready."""
        self._broken = False
        """Set by ``abandon``, for good. A collective is then started as soon as it is ready, in any order."""

    @property
    def is_posting(self) -> bool:
        """True while a thread is posting collectives, which may include those that other threads have made ready."""
        return self._posting

    def post(self, start: Start, place: Place | None = None) -> PostedOperation:
        """Post a collective in ``place``, by default the next one, as soon as everything before it is posted."""
        if place is not None:
            return place.take(start)
        with self._lock:
            broken = self._broken
            is_next = not (self._entries or self._posting)
            if is_next and not broken:
                self._posting = True  # This thread must also post what others queue meanwhile.
            at_once = is_next or broken  # On a failed communicator the order no longer matters.
            if not at_once:
                entry = _Collective(PostedOperation(), start)
                self._entries.append(entry)
                return entry.operation
        operation = start()
        if not broken:
            self._drain()
        return operation

    def reserve(self, last: bool) -> Place:
        """Reserve a position for the second stage of the reduction whose first stage was just posted.

        Args:
            last: No further two-stage reduction follows soon, so pending second stages must not wait for one.
        """
        place = Place(self)
        with self._lock:
            self._without_place.append(place._entry)  # pyright: ignore[reportPrivateUsage]
            may_wait = 0 if last else self._ahead
            while len(self._without_place) > may_wait:
                self._entries.append(self._without_place.popleft())
            drains = not self._broken and not self._posting
            if drains:
                self._posting = True
        if drains:
            self._drain()  # The stage that was just queued may already be ready.
        return place

    def abandon(self) -> None:
        """Stop ordering because the communicator has failed. Every ready collective is started, and fails immediately."""
        with self._lock:
            self._broken = True
            waiting = [*self._entries, *self._without_place]
            self._entries.clear()
            self._without_place.clear()
        for entry in waiting:
            if entry.start is not None:  # Otherwise the reduction fails through its first stage.
                _start(entry)

    def _fill(self, entry: _Collective, start: Start) -> PostedOperation:
        """Make the reserved ``entry`` ready, and post it if nothing is ahead of it."""
        with self._lock:
            entry.start = start
            broken = self._broken
            drains = not broken and not self._posting
            if drains:
                self._posting = True
        if broken:
            _start(entry)
        elif drains:
            self._drain()
        return entry.operation

    def _drain(self) -> None:
        """Post the ready collectives in order. The lock is released for each, because its callbacks may run immediately."""
        while True:
            with self._lock:
                ready = not self._broken and self._entries and self._entries[0].start is not None
                if not ready:
                    self._posting = False
                    return
                entry = self._entries.popleft()
            _start(entry)


def _start(entry: _Collective) -> None:
    """Post a queued collective, and forward its outcome to the operation that its caller holds."""
    assert entry.start is not None
    posted = entry.start()

    def forward() -> None:
        entry.operation.finish(posted.error)

    posted.add_done_callback(forward)
