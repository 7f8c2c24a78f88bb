"""Converts event times from other hosts to this host's clock. Pure."""

from __future__ import annotations

import math
from collections import deque

_SAMPLES = 40
_NOISE_S = 0.05


class ClockOffset:
    """Estimates a sender's clock offset from its fastest recent message."""

    def __init__(self) -> None:
        self._differences_s: deque[float] = deque(maxlen=_SAMPLES)

    def add(self, sent_s: float, received_s: float) -> None:
        """Record a message sent at ``sent_s`` on the sender's clock and received at ``received_s`` on ours."""
        if math.isfinite(sent_s):
            self._differences_s.append(received_s - sent_s)

    @property
    def offset_s(self) -> float:
        """Seconds to add to the sender's times; 0 if the clocks agree to within the network delay."""
        least_s = min(self._differences_s, default=0.0)
        return least_s if abs(least_s) > _NOISE_S else 0.0
