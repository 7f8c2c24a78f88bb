"""Counts the groups' contributions that the commits have lacked. Pure, with bounded memory."""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from lighthouse.history.absences import KEPT
from lighthouse.history.event import Event


class _Commit(NamedTuple):
    step: int
    quorum_id: int
    expected: int
    missing: int


class Contributions:
    """Expects each group in each commit, and a group that was added later from its first contribution on.

    Commits that a total loss has undone do not count, up to the last ``KEPT``.
    """

    def __init__(self) -> None:
        self.expected = 0
        self.missing = 0
        self._groups = 0
        """The number of groups that the next commit should have."""
        self._scale: int | None = None
        """The number of groups to which the run was last scaled."""
        self._commits: deque[_Commit] = deque(maxlen=KEPT)

    def add(self, event: Event) -> None:
        """Process one event."""
        if event.kind == "commit":
            self._commit(event)
        elif event.kind == "scale":
            self._scale = len(event.texts("groups"))
        elif event.kind == "run" and not self._commits:
            self._groups = len(event.texts("groups"))
        elif event.kind == "quorum" and not self._groups:
            self._groups = len(event.texts("members"))

    def _commit(self, event: Event) -> None:
        step = event.integer("step")
        quorum_id = event.integer("quorum_id")
        commits = self._commits
        while commits and commits[-1].step >= step and commits[-1].quorum_id < quorum_id:
            undone = commits.pop()
            self.expected -= undone.expected
            self.missing -= undone.missing
        if commits and (step <= commits[-1].step or quorum_id < commits[-1].quorum_id):
            return  # Every group logs the commit, and some do so late.
        contributors = 0 if event.fields.get("skipped") else event.integer("contributors")
        self._groups = max(contributors, min(self._groups, self._scale or self._groups))
        commits.append(_Commit(step, quorum_id, self._groups, self._groups - contributors))
        self.expected += self._groups
        self.missing += self._groups - contributors
