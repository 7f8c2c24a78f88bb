"""Follows one run of ``verify`` in its launcher: it reports the kills, and ends the run at a failure that was not planned."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence

from lighthouse.common.exit_status import NOT_REPRODUCIBLE
from lighthouse.history.event import Event
from torchft_plus.core.launch.faults.chaos import Injection
from torchft_plus.core.process.verify_orders import ALL, Marks

_LOOK_EVERY_S = 0.1
_PROGRESS_EVERY_S = 30.0


class TrialObserver:
    """A ``Schedule`` that injects nothing, because the ranks kill themselves.

    Args:
        marks: the run's marks. A failure is stored there as ``failure``.
        groups: the names of the groups.
        say: shows a line to the user.
    """

    def __init__(self, marks: Marks, groups: Sequence[str], say: Callable[[str], None]) -> None:
        self.finished = ""
        self._marks = marks
        self._groups = groups
        self._say = say
        self._kills = marks.orders().kills
        self._failures = Counter[str]()
        self._exits = Counter[str]()
        self._said: set[str] = set()
        self._step = 0
        self._is_halted = False
        self._look_at_s = 0.0
        self._progress_at_s: float | None = None

    def feed(self, event: Event, now_s: float) -> None:
        """See ``Schedule``."""
        if event.kind == "commit":
            self._step = max(self._step, event.integer("step"))
        if event.kind == "fatal" and event.integer("status") == NOT_REPRODUCIBLE and not self.finished:
            self._fail(f"{event.replica_id} failed: {event.text('reason')}")
        if event.kind == "gave_up" and event.text("code"):
            self._is_halted = True
            self._marks.put("give-up")
        if self._is_halted:  # The groups end by themselves, and the run's verdict has the reason.
            return
        if event.kind != "exit" or (group := event.subject) not in self._groups or self.finished:
            return
        self._report_marks()
        marks = {number: self._marks.get(f"killed-{number}") for number in range(len(self._kills))}
        kills = [number for number, mark in marks.items() if mark and mark["group"] in (group, ALL)]
        self._failures[group] += bool(event.fields.get("first"))
        self._exits[group] += event.integer("rank") == 0
        is_awaited = any(
            not (self._marks.has(f"returned-{index}") or self._kills[index].last) for index in kills
        )
        if self._failures[group] > len(kills) and not self.finished:
            how = event.text("signal") or f"exit status {event.integer('status')}"
            self._fail(f"{group} ended with {how}: {event.text('last_line')}")
        elif is_awaited and self._exits[group] > len(kills):
            self._marks.put("give-up")

    def tick(self, now_s: float, training: Sequence[str]) -> list[Injection]:
        """See ``Schedule``."""
        if now_s >= self._look_at_s:
            self._look_at_s = now_s + _LOOK_EVERY_S
            self._report_marks()
        if self._progress_at_s is None or now_s >= self._progress_at_s:
            if self._progress_at_s is not None:
                self._say(f"at step {self._step}" if self._step else "waiting for the first step")
            self._progress_at_s = now_s + _PROGRESS_EVERY_S
        return []

    def _fail(self, reason: str) -> None:
        self.finished = reason.rstrip(": .")
        self._marks.put("failure", self.finished)
        self._marks.put("give-up")

    def _report_marks(self) -> None:
        for number, kill in enumerate(self._kills):
            if (mark := self._marks.get(f"killed-{number}")) is None:
                continue
            when = f"after step {mark['step']}" if kill.group else f"in the save of step {kill.step}"
            self._say_once(f"killed {mark['group']} {when}")
            if step := self._marks.get(f"returned-{number}"):
                verb = "have" if kill.group == ALL else "has"
                self._say_once(f"{mark['group']} {verb} trained step {step}")
        if not self.finished and all(self._marks.has(f"stopped-{name}") for name in self._groups):
            self.finished = "All groups have reached the last step that verify wants."

    def _say_once(self, text: str) -> None:
        if text not in self._said:
            self._said.add(text)
            self._say(text)
