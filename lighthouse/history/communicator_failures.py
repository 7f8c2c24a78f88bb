"""Finds the failures of the communicator between the groups that removed no group. Pure, with bounded memory.

A group's death also breaks the communicator, but ``absences`` reports that. So a fault that was not injected counts only if
the next quorum has all processes of the failed one.
"""

from __future__ import annotations

from collections import deque

from lighthouse.history.event import Event
from lighthouse.history.faults import FAULTS, DeadLinks
from lighthouse.history.marks import KEPT
from lighthouse.history.timeline import Failure, TimelineEntry

_INJECTED = "fail_communicator"
_DEPARTURES = ("start", "exit", "killing", "lost", "away", "left", "end", "fatal", "divergence")


class CommunicatorFailures:
    """Gives each failure a timeline, which ends with the first commit of a new quorum."""

    def __init__(self) -> None:
        self.recent: deque[Failure] = deque(maxlen=KEPT)
        self.count = 0
        self._quorum_id = 0
        self._members: set[str] = set()
        self._fault: Event | None = None
        """The first fault of the current quorum."""
        self._has_other_cause = False
        """A member has departed from the current quorum, or the Lighthouse revoked it before any fault."""
        self._open: deque[Failure] = deque(maxlen=KEPT)
        """The failures after which no new quorum has committed yet."""
        self._dead_links = DeadLinks()

    def add(self, event: Event, step: int) -> None:
        """Process one event. ``step`` is the run's last commit."""
        quorum_id = event.integer("quorum_id")
        self._dead_links.add(event)
        if event.kind == "chaos" and event.text("action") == _INJECTED:
            what = f"{event.text('target')} {FAULTS[_INJECTED].participle}"
            self._begin(Failure(event.subject, what, step, event.time, injected=True))
        elif event.kind in _DEPARTURES and event.subject in self._members:
            self._has_other_cause = True
        elif event.kind == "quorum" and quorum_id > self._quorum_id:
            self._next_quorum(event, step)
        elif quorum_id != self._quorum_id:
            return
        elif event.kind == "fault":
            self._fault = self._fault or event
        elif event.kind == "revoked" and event.fields.get("now") and self._fault is None:
            self._has_other_cause = True
        elif event.kind == "commit":
            while self._open and self._open[0].after("new quorum") is not None:
                _mark(self._open.popleft(), "continued", event)

    def _next_quorum(self, quorum: Event, step: int) -> None:
        members = set(quorum.texts("members"))
        if (fault := self._fault) is not None:
            if self._members <= members and not self._has_other_cause and not self._open:
                what = f"{fault.replica_id} reported a communicator failure"
                is_injected = any(member in self._dead_links for member in members)
                self._begin(Failure(fault.replica_id, what, step, fault.time, injected=is_injected))
            for failure in self._open:
                failure.message = failure.message or fault.text("reason")
                _mark(failure, "detected", fault)
        for failure in self._open:
            _mark(failure, "new quorum", quorum)
        self._quorum_id = quorum.integer("quorum_id")
        self._members = members
        self._fault = None
        self._has_other_cause = False

    def _begin(self, failure: Failure) -> None:
        self.recent.append(failure)
        self._open.append(failure)
        self.count += 1


def _mark(failure: Failure, name: str, event: Event) -> None:
    if failure.after(name) is None:
        failure.moments.append(TimelineEntry(name, event.time - failure.time))
