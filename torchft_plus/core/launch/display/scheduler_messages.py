"""Turns the scheduler's changes into a few messages, however many hosts there are. Pure."""

from __future__ import annotations

from typing import NamedTuple

from lighthouse.history.event import Event
from lighthouse.history.nodes import Nodes, host_label, placements
from lighthouse.history.units import first_few

_PERIOD_S = 10.0
_MOST_IN_PERIOD = 6
"""Further changes are held back until the period ends, and then get one message for each phase."""
_MOST_REASONS = 2
_VERBS = {
    "gone": ("is gone", "are gone"),
    "queued": ("waits in the queue", "wait in the queue"),
    "starting": ("is starting", "are starting"),
    "running": ("is running", "are running"),
}
"""For one host and for several."""


class _Change(NamedTuple):
    label: str
    reason: str


class SchedulerMessages:
    """Gives the messages for the events ``scheduler``."""

    def __init__(self, nodes: Nodes) -> None:
        self._nodes = nodes
        self._held: dict[str, dict[str, _Change]] = {phase: {} for phase in _VERBS}
        """By phase and host."""
        self._period_ends = float("-inf")
        self._said = 0

    def add(self, event: Event) -> list[str]:
        """Return the messages that are due with this event. ``nodes`` must have seen it."""
        if event.kind != "scheduler":
            return []
        messages = self.due(event.time)
        phase = event.text("phase")
        # It no longer waits. That it was gone remains worth saying.
        for host in event.texts("hosts"):
            self._held["queued"].pop(host, None)
            self._held["starting"].pop(host, None)
        if not (changes := self._changes(event)):
            return messages
        if event.time >= self._period_ends:
            self._period_ends = event.time + _PERIOD_S
            self._said = 0
        if self._said >= _MOST_IN_PERIOD:
            self._held[phase] |= changes
            return messages
        self._said += 1
        return [*messages, _message(phase, list(changes.values()))]

    def due(self, now: float) -> list[str]:
        """Return the messages that were held back, if their period has ended."""
        if now < self._period_ends:
            return []
        messages = [_message(phase, list(held.values())) for phase, held in self._held.items() if held]
        if messages:  # The changes may go on at this rate.
            self._held = {phase: {} for phase in _VERBS}
            self._period_ends = now + _PERIOD_S
        return messages

    def _changes(self, event: Event) -> dict[str, _Change]:
        """Return the hosts of the event that are worth a message."""
        reason = event.text("reason")
        labels = {host: host_label(host, node) for host, node in placements(event).items()}
        match event.text("phase"):
            case "gone":
                return {host: _Change(self._nodes.label(host), reason) for host in labels}
            case "queued":
                return {host: _Change(host, reason) for host in labels}
            case "starting" if reason:
                return {host: _Change(label, reason) for host, label in labels.items()}
            case "running":
                return {host: _Change(label, reason) for host, label in labels.items() if label != host}
            case _:
                return {}


def with_reasons(text: str, reasons: list[str]) -> str:
    """Append the first few of the distinct ``reasons``."""
    distinct = [reason.rstrip(".") for reason in dict.fromkeys(reasons) if reason]
    if not distinct:
        return text
    more = "; and others" if len(distinct) > _MOST_REASONS else ""
    return f"{text}: {'; '.join(distinct[:_MOST_REASONS])}{more}"


def _message(phase: str, changes: list[_Change]) -> str:
    names = first_few([change.label for change in changes])
    for_one, for_several = _VERBS[phase]
    text = f"host {names} {for_one}" if len(changes) == 1 else f"hosts {names} {for_several}"
    return with_reasons(text, [change.reason for change in changes])
