"""Decides whether a group that was asked to leave finishes its window of inner steps first (rule M10). Pure."""

from __future__ import annotations

from enum import Enum, auto

_PLANNED = 0.5
"""The part of the grace time within which the sync must be expected."""
_LATEST = 0.75
"""The part of the grace time after which a late sync is given up. The rest is for the save."""


class _Choice(Enum):
    OPEN = auto()
    """Nothing is decided for this window."""
    FINISH = auto()
    """The group finishes the window, unless the sync turns out to be late."""
    GIVEN_UP = auto()


class LastWindow:
    """Compares the expected time of the next sync with ``grace_ms``, the time from the request to a possible kill."""

    def __init__(self, grace_ms: int) -> None:
        self._grace_ms = grace_ms
        self._asked_ms: int | None = None
        self._step = 0
        self._expected_ms = 0
        """When the sync of ``_step`` should be committed. ``_choice`` belongs to that step too."""
        self._choice = _Choice.OPEN

    def expect(self, step: int, at_ms: int) -> None:
        """Record when the sync of ``step`` should be committed."""
        if step != self._step:
            self._choice = _Choice.OPEN
        self._step = step
        self._expected_ms = at_ms

    def asked(self, now_ms: int) -> None:
        """Start the grace time, unless it is running."""
        if self._asked_ms is None:
            self._asked_ms = now_ms

    def give_up_if_late(self, step: int, now_ms: int) -> bool:
        """Return True if the window of ``step`` is given up now. That happens once, because the group may have to stay."""
        if step != self._step or self._choice is _Choice.GIVEN_UP:
            return False
        part = _PLANNED if self._choice is _Choice.OPEN else _LATEST
        is_late = self._is_beyond(part, max(now_ms, self._expected_ms))
        self._choice = _Choice.GIVEN_UP if is_late else _Choice.FINISH
        return is_late

    def may_wait(self, now_ms: int) -> bool:
        """Return whether there is still time to wait for the other groups at the sync."""
        return not self._is_beyond(_LATEST, now_ms)

    def _is_beyond(self, part: float, at_ms: int) -> bool:
        """Return True if more than this ``part`` of the grace time will have passed at ``at_ms``."""
        return self._asked_ms is not None and at_ms > self._asked_ms + part * self._grace_ms
