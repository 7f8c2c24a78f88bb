"""Keeps the console from repeating a mistake in the configuration, which every rank reports. Pure."""

from __future__ import annotations

import re

from lighthouse.common import exit_status
from lighthouse.history.event import Event
from torchft_plus.core.launch.cluster.exit_cause import shortened


class Refusals:
    """The reasons for which ranks have rejected their configuration before the run's first step."""

    def __init__(self) -> None:
        self._reasons: set[str] = set()
        self._has_trained = False

    def __contains__(self, reason: str) -> bool:
        return _plain(reason) in self._reasons

    def add(self, event: Event) -> None:
        """Process an event from any log."""
        self._has_trained |= event.kind == "commit"
        if reason := self._reason_of(event):
            self._reasons.add(_plain(reason))

    def is_repeated_by(self, event: Event) -> bool:
        """Return whether an earlier event has given this event's reason."""
        reason = self._reason_of(event)
        return bool(reason) and reason in self

    def _reason_of(self, event: Event) -> str:
        if self._has_trained or event.integer("status") != exit_status.REFUSED:
            return ""
        if event.kind == "exit" and event.fields.get("first"):
            return event.text("last_line")
        return event.text("reason") if event.kind == "fatal" else ""


def _plain(reason: str) -> str:
    """Return a reason without the name of the rank that was the first to give it."""
    return shortened(re.sub(r"^rank \d+: ", "", reason))
