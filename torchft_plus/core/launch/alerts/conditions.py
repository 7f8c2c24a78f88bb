"""Decides when a running job needs a person. Pure.

Each condition is reported once, and again only after it has passed and come back.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from enum import StrEnum

from lighthouse.history.event import Event
from lighthouse.history.saves import series_of
from lighthouse.history.step_unit import StepUnit
from lighthouse.history.units import duration, first_few

_TIMEOUTS = 5
_STEPS = 3
"""A run makes no progress after ``_TIMEOUTS`` times ``timeout_ms``, plus this many normal steps."""
_COMMITS_TO_MAKE_UP = 8
"""Another group has begun to make up for a failed save within this many commits, if it ever does."""
_FIRST_PAUSE_S = 30.0
_LONGEST_PAUSE_S = 3600.0


class Kind(StrEnum):
    """The ``event`` of an alert."""

    ENDED = "ended"
    NO_PROGRESS = "no_progress"
    GROUP_GIVEN_UP = "group_given_up"
    SAVES_FAIL = "saves_fail"


@dataclass(frozen=True, slots=True)
class Alert:
    """An event that the command receives."""

    kind: Kind
    text: str
    """A clause that follows the run's name."""
    step: int
    """The last committed step, as the trainer counts."""
    details: Mapping[str, object] = field(default_factory=dict[str, object])


@dataclass(frozen=True, slots=True)
class Observation:
    """What the launcher knows of the run."""

    commit: int
    unit: StepUnit = field(default_factory=StepUnit)
    normal_s: float | None = None
    """The usual time between two commits, once it is known."""
    is_working: bool = False
    """A group is starting, catching up, saving, or in a ``busy`` block."""
    is_ending: bool = False
    """The run is being stopped, or its last step is over."""
    given_up: Mapping[str, str] = field(default_factory=dict[str, str])
    """The groups that are not started again, each with its last error, if that is known."""
    cause: str = ""
    """Why too few groups can train, if that is so."""


@dataclass(slots=True)
class _FailingSaves:
    """A series of checkpoints whose newest has failed."""

    text: str = ""
    count: int = 0
    due_commit: float = math.inf
    is_reported: bool = False


@dataclass(slots=True)
class _Pause:
    """Spaces out the alerts of one kind. A condition that still holds afterwards is reported then."""

    until_s: float = -math.inf
    next_s: float = _FIRST_PAUSE_S

    def begin(self, now_s: float) -> None:
        self.until_s = now_s + self.next_s
        self.next_s = min(2 * self.next_s, _LONGEST_PAUSE_S)


class Conditions:
    """Follows one launcher's part of a run.

    Args:
        timeout_s, busy_s: the run's ``timeout_ms`` and ``busy_timeout_ms``.
        commit: the last commit that an earlier launcher has seen, or 0.
        given_up: the groups that an earlier launcher has given up.
    """

    def __init__(
        self, timeout_s: float, busy_s: float, commit: int = 0, given_up: Iterable[str] = ()
    ) -> None:
        self._timeout_s = timeout_s
        self._busy_s = busy_s
        self._commit = commit
        self._has_trained = commit > 0
        self._first_commit_s = 0.0
        """The time up to the first commit, which bounds a normal step until one has been measured."""
        self._idle_s = 0.0
        self._working_s = 0.0
        """The time since the last commit is in one of these two."""
        self._looked_s: float | None = None
        self._is_standstill_reported = False
        self._reported_groups = set(given_up)
        self._failing: dict[str, _FailingSaves] = {}
        self._pauses = {kind: _Pause() for kind in Kind}

    def feed(self, event: Event) -> None:
        """Process an event from any log."""
        if event.kind not in ("saving", "saved", "not_saved"):
            return
        series = series_of(event.text("name"))
        if event.kind == "saved":
            self._failing.pop(series, None)
        elif event.kind == "not_saved":
            failing = self._failing.setdefault(series, _FailingSaves())
            failing.text = event.text("text")
            failing.count += 1
            failing.due_commit = max(self._commit, event.integer("commit")) + _COMMITS_TO_MAKE_UP
        elif series in self._failing:  # The result of this write decides.
            self._failing[series].due_commit = math.inf

    def look(self, seen: Observation, now_s: float) -> list[Alert]:
        """Return the alerts that are due. The alert of the end covers a run that is ending."""
        self._advance(seen, now_s)
        if seen.is_ending:
            return []
        alerts: list[Alert] = []
        for kind, take in (
            (Kind.GROUP_GIVEN_UP, self._take_groups),
            (Kind.SAVES_FAIL, self._take_saves),
            (Kind.NO_PROGRESS, self._take_standstill),
        ):
            if now_s >= self._pauses[kind].until_s and (alert := take(seen)) is not None:
                self._pauses[kind].begin(now_s)
                alerts.append(alert)
        return alerts

    def _advance(self, seen: Observation, now_s: float) -> None:
        passed_s = 0.0 if self._looked_s is None or seen.is_ending else now_s - self._looked_s
        self._looked_s = now_s
        if seen.is_working:
            self._working_s += passed_s
        else:
            self._idle_s += passed_s
        if seen.commit == self._commit:
            return
        if not self._has_trained:
            self._has_trained = True
            self._first_commit_s = self._idle_s + self._working_s
        has_advanced = seen.commit > self._commit  # A total loss sets the step back.
        self._commit = seen.commit
        if has_advanced:
            self._idle_s = 0.0
            self._working_s = 0.0
            self._is_standstill_reported = False

    def _take_groups(self, seen: Observation) -> Alert | None:
        new = {name: cause for name, cause in seen.given_up.items() if name not in self._reported_groups}
        self._reported_groups = set(seen.given_up)  # One that only lacked a host may return.
        if not new:
            return None
        text = f"has given up {first_few(list(new), 5)}, and continues"
        if cause := next(filter(None, new.values()), ""):
            text += f": {cause}"
        return Alert(Kind.GROUP_GIVEN_UP, text, seen.unit.steps(seen.commit), {"groups": list(new)})

    def _take_saves(self, seen: Observation) -> Alert | None:
        due = [
            failing
            for failing in self._failing.values()
            if not failing.is_reported and (failing.count > 1 or seen.commit >= failing.due_commit)
        ]
        for failing in due:
            failing.is_reported = True
        if not due:
            return None
        return Alert(Kind.SAVES_FAIL, f"cannot save: {due[0].text}", seen.unit.steps(seen.commit))

    def _take_standstill(self, seen: Observation) -> Alert | None:
        steps_s = _STEPS * (self._first_commit_s if seen.normal_s is None else seen.normal_s)
        is_overdue = (
            self._idle_s > _TIMEOUTS * self._timeout_s + steps_s or self._working_s > self._busy_s + steps_s
        )
        if not (self._has_trained and is_overdue) or self._is_standstill_reported:
            return None
        self._is_standstill_reported = True
        seconds = self._idle_s + self._working_s
        text = f"has made no progress for {duration(seconds)}, after {seen.unit.name(seen.commit)}"
        if seen.cause:
            text += f": {seen.cause}"
        return Alert(Kind.NO_PROGRESS, text, seen.unit.steps(seen.commit), {"seconds": round(seconds)})
