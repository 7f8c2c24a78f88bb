"""Tracks when groups were inside ``manager.phase``, which is work and not a stall. Pure and bounded."""

from __future__ import annotations

from collections import deque

from lighthouse.history.event import Event
from lighthouse.history.faults import injected_kind

_KEPT = 1_000
OF_A_RECOVERY = ("opening the data", "repeating a batch")
"""The phases in which a group takes over another's data, or proves itself."""


class Phases:
    """The periods in which at least one group was in a phase, other than one whose name is ``ignored``."""

    def __init__(self, ignored: tuple[str, ...] = ()) -> None:
        self._ignored = ("", *ignored)
        self._open: dict[str, float] = {}
        """When each group's running phase began."""
        self._periods: deque[tuple[float, float]] = deque(maxlen=_KEPT)
        """Finished periods, disjoint and in order."""

    def add(self, event: Event) -> None:
        """Process one event. A failure ends the group's phase, so the time to recover is not excused."""
        if event.kind == "phase" and event.text("name") not in self._ignored:
            self._open.setdefault(event.subject, event.time)
        elif event.subject in self._open and _ends_phase(event):
            begin = self._open.pop(event.subject)
            end = event.time
            while self._periods and self._periods[-1][1] >= begin:
                earlier = self._periods.pop()
                begin = min(begin, earlier[0])
                end = max(end, earlier[1])
            self._periods.append((begin, end))
        elif event.kind == "quorum" and (members := set(event.texts("members"))):
            self._open = {name: begin for name, begin in self._open.items() if name in members}

    def seconds(self, since: float, until: float) -> float:
        """Return how much of the time from ``since`` to ``until`` some group spent in a phase."""
        open_from = max(since, min([until, *self._open.values()]))
        total = max(0.0, until - open_from)
        for begin, end in reversed(self._periods):
            if end <= since:
                break
            total += max(0.0, min(end, open_from) - max(begin, since))
        return total


def _ends_phase(event: Event) -> bool:
    injected = injected_kind(event)
    if injected is not None:
        return injected.effect != "passes"
    return event.kind in ("phase", "exit", "lost", "fatal", "crashed", "end", "start")
