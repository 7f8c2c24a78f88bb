"""Human-readable output of the core: log lines, recent decisions, announcements and what a round waits for."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any

from lighthouse.common.messages import Announce
from lighthouse.core.clock import NEVER_MS
from lighthouse.core.interface import Emit
from lighthouse.core.roster import Roster

DECISION_LOG_LINES = 200


class DecisionLog:
    """Records decisions, and appends the resulting messages to the roster's effects."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._lines: deque[str] = deque(maxlen=DECISION_LOG_LINES)
        self._announce_at_ms = NEVER_MS
        self.waiting = ""
        """What the round is waiting for; empty if it is not waiting."""

    def lines(self) -> list[str]:
        """Return the most recent decisions, one line each."""
        return list(self._lines)

    def log(self, text: str, kind: str = "", fields: Mapping[str, Any] | None = None) -> None:
        """Add ``text`` to the recent decisions and the log, and to the event log if ``kind`` is given."""
        self._lines.append(f"{self._roster.timer.now_ms} ms: {text}")
        self._roster.effects.append(Emit(text, kind, dict(fields or {})))

    def announce(self, text: str, **fields: Any) -> None:
        """Send a message to every connected process, and log it as an event with these ``fields``."""
        message = Announce(text)
        for peer in self._roster.peers.values():
            if peer.connected:
                self._roster.send(peer, message)
        self.log(text, "announce", {"text": text, **fields})

    def wait(self, text: str) -> None:
        """Record what the round is waiting for."""
        if text != self.waiting:
            self.waiting = text
            self._announce_at_ms = NEVER_MS
            if text:
                self._announce_at_ms = (
                    self._roster.timer.now_ms + self._roster.config.timeouts.heartbeat_timeout_ms
                )
                self._lines.append(f"{self._roster.timer.now_ms} ms: waiting {text}")

    def announce_wait(self) -> None:
        """After one heartbeat timeout, announce what the round is waiting for."""
        if not self._is_idle() and self._roster.timer.poll(self._announce_at_ms):
            self._announce_at_ms = NEVER_MS
            self.announce(f"no new quorum yet: waiting {self.waiting}")

    def _is_idle(self) -> bool:
        return not self._roster.peers and self._roster.run_has_ended()
