"""Whether a group attends to its steps: it may be busy, hang, or want to leave (rules M9, M10). Pure."""

from __future__ import annotations

from lighthouse.messages import AWAY, BUSY

LEAVE_PATIENCE_MS = 400
"""So long a group that was told to leave waits for others, before it goes without their answer."""
LOOK_MS = 100


class Busy:
    """Which ranks save or validate, and whether the group has left its quorum for that."""

    def __init__(self) -> None:
        self._activities: dict[int, str] = {}
        self._unready: set[int] = set()
        """Ranks that have been busy, and have not come to the end of a step since."""
        self.away = False

    @property
    def activity(self) -> str:
        """What a rank does in place of steps; empty if none does."""
        return next(iter(self._activities.values()), "")

    @property
    def phase(self) -> str:
        """For the Lighthouse; empty if that of the training thread holds."""
        return AWAY if self.away else BUSY if self._activities else ""

    def set(self, rank: int, activity: str) -> None:
        """A rank begins an activity or, with an empty one, ends it."""
        self._activities.pop(rank, None)
        if activity:
            self._activities[rank] = activity
            self._unready.add(rank)

    def ready(self, rank: int) -> bool:
        """A rank waits for a quorum. True if the group is back with that: before, others would wait while it computes."""
        self._activities.pop(rank, None)
        self._unready.discard(rank)
        back = self.away and not self._unready
        self.away = self.away and not back
        return back


class Stopwatch:
    """Adds up for how long a condition has held, from looks at it. A pause of this process counts as one look."""

    def __init__(self) -> None:
        self._place: object = None
        self._looked_ms: int | None = None
        self._total_ms = 0

    def look(self, place: object, holds: bool, now_ms: int, longest_ms: int) -> int:
        """Milliseconds so far; 0 if it does not hold now.

        Args:
            place: where the group is; at another one the count begins anew.
            holds: the condition, now.
            now_ms: monotonic time.
            longest_ms: the time since the last look counts up to this.
        """
        if place != self._place:
            self._place, self._total_ms = place, 0
        elif holds and self._looked_ms is not None:
            self._total_ms += min(now_ms - self._looked_ms, longest_ms)
        self._looked_ms = now_ms if holds else None
        return self._total_ms if holds else 0
