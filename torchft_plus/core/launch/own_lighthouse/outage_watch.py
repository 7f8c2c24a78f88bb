"""Decides when a run has waited long enough for its Lighthouse. Pure.

Without one, the groups wait forever after a failure or ``outage_limit_ms`` (rule M8), and rule L18 is the Lighthouse's own.
"""

from __future__ import annotations

_RECOVERED_S = 10.0
"""A Lighthouse must work for this long to end an outage, since one with a bad store answers between its deaths."""


class OutageWatch:
    """Follows the Lighthouse's outages and the run's commits.

    Args:
        outage_limit_ms: how long an outage must have lasted.
        busy_timeout_ms: how long the groups must have been without a commit, unless ``outage_limit_ms`` is shorter.
    """

    def __init__(self, outage_limit_ms: int, busy_timeout_ms: int) -> None:
        self._outage_limit_s = outage_limit_ms / 1000
        self._standstill_limit_s = min(outage_limit_ms, busy_timeout_ms) / 1000
        self._began_s = 0.0
        self._troubled_s = float("-inf")
        """When the Lighthouse was last found unusable."""
        self._step = -1
        self._stepped_s = 0.0

    def reason_to_end(self, trouble: str, step: int, now_s: float) -> str:
        """Return why the run must save and end, or an empty string.

        Args:
            trouble: why the Lighthouse can form no quorum now, or an empty string if it can.
            step: the last committed step.
            now_s: the launcher's time.
        """
        if step != self._step:
            self._step = step
            self._stepped_s = now_s
        if not trouble:
            return ""
        if now_s - self._troubled_s > _RECOVERED_S:
            self._began_s = now_s
        self._troubled_s = now_s
        if now_s - self._began_s < self._outage_limit_s or now_s - self._stepped_s < self._standstill_limit_s:
            return ""
        return (
            f"no step is possible, because the Lighthouse has been unusable for {self._outage_limit_s:g} s"
            f" (outage_limit_ms): {trouble}"
        )
