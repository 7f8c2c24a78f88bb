"""Decides when an agent exits, and with which status. Pure.

Whatever the reason, the agent's ranks first get SIGTERM and the time to save. An agent without ranks exits at once.
"""

from __future__ import annotations

import math
import signal

from torchft_plus.core.launch import deadlines

LEFT = 0
ORPHANED = 1
REFUSED = 2
DUPLICATE = 3
"""The agent's exit statuses."""
SIGNALLED = 128 + signal.SIGTERM
"""The exit status after SIGTERM or SIGUSR1."""


class Departure:
    """The reasons that an agent has to exit.

    Args:
        grace_s: how long ranks get to finish their step and save.
        orphaned_status: the exit status of an agent that has lost its launcher.
    """

    def __init__(self, grace_s: float, orphaned_status: int) -> None:
        self.reason = ""
        """Why the agent exits. Empty while it stays."""
        self.grace_s = grace_s
        self._orphaned_status = orphaned_status
        self._is_signalled = False
        self._is_orphaned = False
        self._dismissed_status: int | None = None
        self._kill_at_s = math.inf
        self._had_ranks_at_s = -math.inf

    @property
    def has_begun(self) -> bool:
        """Whether the ranks must leave, and no others may start."""
        return bool(self.reason)

    def on_signal(self, now_s: float) -> None:
        """Note SIGTERM. A repeated one, as from a wrapper that forwards it, does not extend the grace period."""
        self._is_signalled = True
        self._begin("it has received a signal", now_s)

    def on_dismissal(self, status: int, reason: str, now_s: float) -> None:
        """Note that the launcher has sent the agent away, or cannot be used."""
        self._dismissed_status = status
        self._begin(reason, now_s)

    def on_outage(self, reason: str, now_s: float) -> None:
        """Note that no launcher has answered for ``outage_limit_ms``."""
        if not self.has_begun:
            self._is_orphaned = True
            self._begin(reason, now_s)

    def on_other_launch(self, reason: str, now_s: float) -> None:
        """Note that the launcher accepts the agent only once its ranks have left."""
        self.on_outage(reason, now_s)
        self._had_ranks_at_s = now_s  # They may be gone before the next ``poll``.

    def on_admission(self) -> None:
        """Note that a launcher has accepted the agent. An orphan then stays, because nothing may restart it."""
        self._is_orphaned = False
        if not self._is_signalled and self._dismissed_status is None:
            self.reason = ""
            self._kill_at_s = math.inf

    def may_connect(self, has_ranks: bool) -> bool:
        """Return whether the agent may open a new stream to the launcher."""
        if self._dismissed_status is not None:
            return False
        # A launcher may have given this host up by now, and would then have the ranks killed in their save.
        return not (self._is_orphaned and has_ranks)

    def poll(self, has_ranks: bool, now_s: float) -> int | None:
        """Return the exit status if the agent must exit now. Call it in every turn."""
        if not self.has_begun:
            return None
        if has_ranks:
            self._had_ranks_at_s = now_s
            return self._status() if now_s > self._kill_at_s else None
        may_stay = not self._is_signalled and self._dismissed_status is None
        # A launcher may have returned while the ranks saved.
        if may_stay and now_s < self._had_ranks_at_s + deadlines.SILENT_LAUNCHER_S:
            return None
        return self._status()

    def _begin(self, reason: str, now_s: float) -> None:
        self.reason = reason
        self._kill_at_s = min(self._kill_at_s, now_s + self.grace_s)

    def _status(self) -> int:
        status = self._orphaned_status if self._is_orphaned else LEFT
        if self._dismissed_status is not None:
            status = self._dismissed_status
        # With status 0, a scheduler would count the host's work as done.
        return SIGNALLED if status == LEFT and self._is_signalled else status
