"""Chooses whose events to read, for causes that no status shows, such as a volume that cannot be mounted. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from typing import NamedTuple

_FIRST_PAUSE_S = 10.0
_LONGEST_PAUSE_S = 120.0
_READ_EVERY_S = 3.0
"""Hosts that are stuck together mostly share the cause, so one read at a time suffices for any number of them."""


class Subject(NamedTuple):
    """A pod that has not started, or a Job that lacks a pod."""

    kind: str
    name: str


@dataclass(slots=True)
class _EventQuery:
    due_s: float
    pause_s: float = _FIRST_PAUSE_S
    warning: str = ""


class EventQueries:
    """The warnings of the objects that are stuck without a known reason."""

    def __init__(self) -> None:
        self._queries: dict[Subject, _EventQuery] = {}
        self._next_s = 0.0

    def keep(self, subjects: Iterable[Subject], now_s: float) -> None:
        """Take the objects that are stuck now, and forget the others."""
        self._queries = {
            subject: self._queries.get(subject) or _EventQuery(now_s + _FIRST_PAUSE_S) for subject in subjects
        }

    def take_due(self, now_s: float) -> Subject | None:
        """Return an object whose events should be read now."""
        if now_s < self._next_s or not self._queries:
            return None
        subject, query = min(self._queries.items(), key=lambda item: item[1].due_s)
        if now_s < query.due_s:
            return None
        self._next_s = now_s + _READ_EVERY_S
        query.due_s = now_s + query.pause_s
        query.pause_s = min(2 * query.pause_s, _LONGEST_PAUSE_S)
        return subject

    def answer(self, subject: Subject, warning: str) -> None:
        """Take what the object's events say."""
        if subject in self._queries:
            self._queries[subject].warning = warning

    def warning_of(self, subject: Subject) -> str:
        """Return the object's last warning, or an empty string."""
        query = self._queries.get(subject)
        return "" if query is None else query.warning
