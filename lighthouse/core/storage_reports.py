"""Decides whether a group whose storage does not answer must make way for another (rule E12). Pure.

A write that hangs cannot be cancelled, and could ruin another group's files when it continues. So its process ends, and the
save is taken over as from any dead writer. That needs evidence that another holder of the state has working storage:
storage that is slow or silent for all groups ends none, and the last holder is never relieved.
"""

from __future__ import annotations

from dataclasses import dataclass

from lighthouse.common.deadlines import SLOWEST_GROUP
from lighthouse.common.messages import Head

STORAGE_ANSWERS = "storage answers"
STORAGE_SILENT = "storage silent"
"""Values of ``waits_for`` in a report of any rank that is not its group's state. ``barriers`` has the wait, in ms."""
_VALID_MS = 5_000
"""For how long an answer of a group's storage counts."""


@dataclass(frozen=True, slots=True)
class _Answered:
    took_ms: int
    at_ms: int


class StorageReports:
    """What the groups at the newest reported head have said about their storage."""

    def __init__(self) -> None:
        self._head = Head()
        self._answered: dict[str, _Answered] = {}
        self._relieved: set[str] = set()
        """These groups are ending, although some of their ranks may still report an answer."""

    def answered(self, name: str, head: Head, took_ms: int, now_ms: int) -> None:
        """Record that a group that holds ``head``, and has not failed to save it, has had an answer."""
        if head != self._head:
            self._head = head
            self._answered = {}
            self._relieved = set()
        self._answered[name] = _Answered(took_ms, now_ms)

    def relieves(self, name: str, head: Head, silent_ms: int, now_ms: int) -> bool:
        """Return whether a group whose storage has been silent for so long must end. It then relieves no other."""
        if head != self._head:
            return False
        self._answered.pop(name, None)
        if any(
            other not in self._relieved
            and now_ms - answered.at_ms <= _VALID_MS
            and SLOWEST_GROUP * answered.took_ms < silent_ms
            for other, answered in self._answered.items()
        ):
            self._relieved.add(name)
            return True
        return False
