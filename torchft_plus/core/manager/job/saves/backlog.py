"""Bounded waits for storage that may not answer.

A write is waited for until it has taken twice its usual time, up to a quarter of ``busy_timeout_ms``, and at least for
``deadlines.EARLIER_WRITE``.
"""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from statistics import median_low
from typing import Any

from lighthouse.common.background_calls import ends_within as ends_within
from lighthouse.common.background_calls import start_reading as start_reading

EARLIER_WRITE_S = 15.0
"""The wait for the last background write, in a periodic save; longer if earlier writes were slow. Then periodic saves are
skipped and reported until it ends.
"""
_KEPT_DURATIONS = 5
_OVERDUE_AFTER = 4
"""A write is overdue after so many times the usual duration."""


class Backlog:
    """What one rank has asked of the storage in the background. Each request is waited for only once.

    Args:
        longest_wait_s: limits the extra patience with storage that is known to be slow. It stands in for the usual
            duration until a write has ended.
    """

    def __init__(self, longest_wait_s: float) -> None:
        self._longest_wait_s = longest_wait_s
        self._newest: Future[Any] | None = None
        """The last write or probe. It ends after all earlier writes."""
        self._given_up: Future[Any] | None = None
        """The last one that did not end in time. It is not waited for again."""
        self._expected_by_s = 0.0
        """When the last write will have taken twice the usual time."""
        self._running_since_s = math.inf
        """When the last write began, until it ends or is found overdue."""
        self._ping: Future[Any] | None = None
        self._pinged_at_s = 0.0
        self._durations_s = deque[float](maxlen=_KEPT_DURATIONS)
        """Those of the last successful writes, whose threads append to it."""

    def add(self, write: Future[Any]) -> None:
        """Follow a write that has just begun, and that ends after all earlier ones."""
        began_s = time.monotonic()

        def learn(ended: Future[Any]) -> None:
            if self._running_since_s == began_s:
                self._running_since_s = math.inf
            if not ended.cancelled() and ended.exception() is None:
                self._durations_s.append(time.monotonic() - began_s)

        self._newest = write
        self._running_since_s = began_s
        self._expected_by_s = began_s + 2 * median_low(self._durations_s.copy() or [0.0])
        write.add_done_callback(learn)

    @property
    def is_writing(self) -> bool:
        """Whether a write is running, and has not been found overdue."""
        return self._running_since_s < math.inf

    def ping(self, request: Callable[[], object]) -> None:
        """Start a small ``request``, unless the last one is unanswered. It tells a slow write from one that hangs."""
        if self._ping is None or self._ping.done():
            self._pinged_at_s = time.monotonic()
            self._ping = start_reading(request)

    @property
    def is_silent(self) -> bool:
        """Whether the last ``ping`` has been unanswered for as long as a write is waited for."""
        is_unanswered = self._ping is not None and not self._ping.done()
        return is_unanswered and time.monotonic() - self._pinged_at_s >= EARLIER_WRITE_S

    def has_become_overdue(self, least_s: float) -> bool:
        """Return True once for a write that has taken much longer than usual, and at least ``least_s``. Does not wait."""
        running_s = time.monotonic() - self._running_since_s
        if running_s < least_s:
            return False
        if running_s < _OVERDUE_AFTER * median_low(self._durations_s.copy() or [self._longest_wait_s]):
            return False
        self._running_since_s = math.inf
        return True

    def wait(self, probe: Callable[[], object] | None = None) -> bool:
        """Wait for the last write, and then for a call of ``probe``. Return whether both have ended."""
        if not self._wait_for_newest():
            return False
        self._newest = None if probe is None else start_reading(probe)
        return self._wait_for_newest()

    def _wait_for_newest(self) -> bool:
        newest = self._newest
        if newest is None:
            return True
        if newest is self._given_up:
            return newest.done()
        expected_s = min(self._expected_by_s - time.monotonic(), self._longest_wait_s)
        if ends_within(newest, max(EARLIER_WRITE_S, expected_s)):
            return True
        self._given_up = newest
        return False
