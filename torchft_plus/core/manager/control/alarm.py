"""One timer for the deadline of a core."""

from __future__ import annotations

import asyncio
from collections.abc import Callable


class Alarm:
    """Calls ``tick`` on the running loop, no later than the deadline.

    A timer that will fire too early is not rescheduled, because its tick sets the next one. Deadlines move in every
    step, but rarely expire.
    """

    def __init__(self, tick: Callable[[], None]) -> None:
        self._tick = tick
        self._timer: asyncio.TimerHandle | None = None
        self._due_ms = 0

    def set(self, deadline_ms: int | None) -> None:
        """Schedule a tick no later than ``deadline_ms``, in the loop's time. None changes nothing."""
        if deadline_ms is not None and (self._timer is None or deadline_ms < self._due_ms):
            self.cancel()
            self._timer = asyncio.get_running_loop().call_at(deadline_ms / 1000, self._ring)
            self._due_ms = deadline_ms

    def cancel(self) -> None:
        """Cancel the timer until ``set`` is called again."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _ring(self) -> None:
        self._timer = None
        self._tick()
