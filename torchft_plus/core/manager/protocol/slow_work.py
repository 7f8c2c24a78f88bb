"""Pauses that belong to the work, so that any other group would have them too (rule M20). Pure."""

from __future__ import annotations

from enum import Enum, auto

COMPILING = "compiling"
"""The phase of a rank while ``torch.compile`` works, and the name under which its group logs that."""


class SlowWork(Enum):
    """Why the other groups wait for a group, as they do during a ``Manager.phase``."""

    COMPILING = auto()
    STALLED_BATCH = auto()
    """The group has taken over batches of a step that had stalled. It may also hang, so it is still reported."""
    COMMON = auto()
    """The group is doing what the others have done too (rule M31). Outside an activity, it is still reported."""


class StalledBatches:
    """Remembers the step in which this group computes batches that may have stalled another group.

    A leader does not learn why a member is gone. But a death is noticed at once, and a stall only after the limit, so
    the age of the step tells them apart.
    """

    def __init__(self) -> None:
        # The last step in which this group was to compute batches that a late step lacked.
        self.computed_in: int | None = None
        # The last step that has lasted long enough for an eviction.
        self._late_step: int | None = None

    def step_is_late(self, step: int) -> None:
        """Record that ``step`` has lasted long enough for a stalled group to be evicted."""
        self._late_step = step

    def taken_over(self, missing_in: int, computed_in: int) -> None:
        """Record that this group got batches that a step lacked, to compute them in that step or in the next."""
        if missing_in == self._late_step:
            self.computed_in = computed_in
