"""What people are told: the log, the story, announcements, and for whom a round waits."""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import Any

from lighthouse.common.messages import Announce
from lighthouse.core.clock import NEVER_MS
from lighthouse.core.interface import Emit
from lighthouse.core.roster import Roster

STORY_LINES = 200


class DecisionLog:
    """Writes into the roster's list of effects."""

    def __init__(self, roster: Roster) -> None:
        self._roster = roster
        self._story: deque[str] = deque(maxlen=STORY_LINES)
        self._announce_at_ms = NEVER_MS
        self.waiting = ""
        """For whom or what the round waits; empty: for nobody."""

    def story(self) -> list[str]:
        """The last decisions, one sentence each."""
        return list(self._story)

    def tell(self, text: str, kind: str = "", fields: Mapping[str, Any] | None = None) -> None:
        """One sentence into story and log, with ``kind`` into the event log too."""
        self._story.append(f"{self._roster.timer.now_ms} ms: {text}")
        self._roster.effects.append(Emit(text, kind, dict(fields or {})))

    def announce(self, text: str, **fields: Any) -> None:
        """Send a message to every connected process, and log it as an event with these ``fields``."""
        message = Announce(text)
        for peer in self._roster.peers.values():
            if peer.connected:
                self._roster.send(peer, message)
        self.tell(text, "announce", {"text": text, **fields})

    def wait(self, text: str) -> None:
        """Note for whom or what the round waits."""
        if text != self.waiting:
            self.waiting, self._announce_at_ms = text, NEVER_MS
            if text:
                self._announce_at_ms = (
                    self._roster.timer.now_ms + self._roster.config.timeouts.heartbeat_timeout_ms
                )
                self._story.append(f"{self._roster.timer.now_ms} ms: waiting {text}")

    def announce_wait(self) -> None:
        """Whoever has waited for as long as a silent member takes to be lost is told for whom."""
        if not self._is_idle() and self._roster.timer.poll(self._announce_at_ms):
            self._announce_at_ms = NEVER_MS
            self.announce(f"no new quorum yet: waiting {self.waiting}")

    def _is_idle(self) -> bool:
        return not self._roster.peers and self._roster.run_has_ended()
