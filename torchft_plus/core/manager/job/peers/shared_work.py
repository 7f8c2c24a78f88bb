"""Shares a computation among the groups, outside the step protocol. Each group can finish it alone."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping

from lighthouse.common.deadlines import SLOWEST_GROUP
from lighthouse.core.barrier_service import Answer, BarrierAction
from lighthouse.core.shared_work import Result

OTHER_PARTS_S = 5.0
"""The wait for the other groups' parts of an evaluation, beyond three times the duration of one's own."""
_SHORTEST_POLL_S = 0.002
_LONGEST_POLL_S = 0.25
"""The pause between two questions."""


class Parts:
    """Rank 0's view of a computation.

    Args:
        count: the number of parts.
        ask: reports this group's results to the Lighthouse, and returns its answer, or None if there is none.
        longest_s: how long a part of the last such computation took, if that is known.
    """

    def __init__(
        self, count: int, ask: Callable[[Mapping[int, Result]], Answer | None], longest_s: float | None = None
    ) -> None:
        self._count = count
        self._ask = ask
        self._own: dict[int, Result] = {}
        self._others: dict[int, Result] = {}
        self.longest_s = longest_s
        self._is_patient = True
        """False once this group has stopped waiting and knows how long a part takes. It then waits no more."""

    @property
    def results(self) -> list[Result]:
        """The result of each part, once ``next_part`` has returned None."""
        known = self._own | self._others
        return [known[part] for part in range(self._count)]

    def computed(self, part: int, result: Result, seconds: float) -> None:
        """Record the result of a part."""
        self.longest_s = max(seconds, self.longest_s or 0.0) if self._own else seconds
        self._own[part] = result

    def next_part(self, must_hurry: Callable[[], bool] = lambda: False) -> int | None:
        """Return the part to compute now, or wait for the other groups and return None."""
        # A group that has never had a part does not know how long one takes, so it soon computes one.
        patience_s = (SLOWEST_GROUP - 1) * (self.longest_s or 0.0) + OTHER_PARTS_S
        began_s = time.monotonic()
        last_result_s = began_s
        while (answer := self._ask(dict(self._own))) is not None:
            now_s = time.monotonic()
            if answer.results.keys() - self._others.keys():
                last_result_s = now_s  # That group may begin the part of an absent one now.
            self._others.update(answer.results)
            if answer.part is not None:
                return answer.part
            is_overdue = now_s - last_result_s >= patience_s
            if answer.verdict is not BarrierAction.WAIT or not self._is_patient or is_overdue or must_hurry():
                break
            time.sleep(min(max(_SHORTEST_POLL_S, (now_s - began_s) / 20), _LONGEST_POLL_S))
        self._is_patient = self.longest_s is None
        return next((part for part in range(self._count) if part not in self._own | self._others), None)
