"""The time that a quorum's communicators may take to build. It doubles whenever a build exceeds it (rule M28). Pure."""

from __future__ import annotations

from lighthouse.common.timeouts import Timeouts
from torchft_plus.core.manager.protocol.group_info import GroupInfo

MOST_GROWTH = 16
"""A build over a broken link also lasts until the limit, and stalls healthy groups. So the limit does not grow for ever."""


class BuildLimit:
    """One leader's limit. Hellos carry it to the other leaders, so that one expiry raises it for all."""

    def __init__(self, group: GroupInfo) -> None:
        self._group = group
        self.grown_ms = 0
        """Twice the longest limit that is known to have expired in this run, or 0. It never decreases."""

    def ms(self, timeouts: Timeouts, factor: int = 1) -> int:
        """Return the limit for the next build, multiplied by ``factor`` up to the maximum."""
        first_ms = max(self._group.build_timeout_ms or 0, timeouts.configure_ms)
        return min(factor * max(first_ms, self.grown_ms), MOST_GROWTH * first_ms)

    def raise_to(self, grown_ms: int) -> None:
        """Adopt another leader's ``grown_ms``."""
        self.grown_ms = max(self.grown_ms, grown_ms)

    def expire(self, timeouts: Timeouts) -> None:
        """Record that a build has exceeded the limit."""
        self.raise_to(2 * self.ms(timeouts))
