"""Shares a computation among the groups between two steps. Each group can finish it alone."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from lighthouse.common.deadlines import storage as deadlines
from lighthouse.core.board import Answer, Verdict

_POLL_S = 0.02
_SLOWER = 3.0
"""Another group's part may take this many times as long as the longest of our own."""


class Parts:
    """Rank 0's view of a computation.

    Args:
        count: the number of parts.
        ask: reports this group's results to the Lighthouse, and returns its answer, or None if there is none.
    """

    def __init__(self, count: int, ask: Callable[[Mapping[int, float]], Answer | None]) -> None:
        self._count, self._ask = count, ask
        self._own: dict[int, float] = {}
        self._others: dict[int, float] = {}
        self._longest_s: float | None = None
        self._is_patient = True

    @property
    def results(self) -> list[float]:
        """The result of each part, once ``next_part`` has returned None."""
        known = self._own | self._others
        return [known[part] for part in range(self._count)]

    def computed(self, part: int, result: float, seconds: float) -> None:
        """Record the result of a part."""
        self._own[part], self._longest_s = result, max(seconds, self._longest_s or 0.0)

    def next_part(self) -> int | None:
        """Return the part to compute now, or wait for the other groups and return None."""
        # A group without a part does not know how long one takes, so it soon computes one.
        end_s = time.monotonic() + _SLOWER * (self._longest_s or 0.0) + deadlines.OTHER_PARTS.s
        while (answer := self._ask(dict(self._own))) is not None:
            self._others.update(answer.results)
            if answer.part is not None:
                return answer.part
            if answer.verdict is not Verdict.WAIT or not self._is_patient or time.monotonic() >= end_s:
                break
            time.sleep(_POLL_S)
        self._is_patient = self._longest_s is None
        return next((part for part in range(self._count) if part not in self._own | self._others), None)
