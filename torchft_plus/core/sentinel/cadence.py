"""Measures a rank's steps and digests, and proposes how many slices to cut the state into. Pure."""

from __future__ import annotations

import statistics
from collections import deque

from torchft_plus.core.sentinel.slices import wanted_slices

_STEPS = 20
_WARM_UP_STEPS = 5
"""Steps to measure before the first digest. The earliest ones are slow, because they fill caches."""
_CHANGE = 2.0
"""The proposal changes only by more than this factor, because each change restarts the cycle on all groups."""


class Cadence:
    """Computes one rank's proposal for the number of slices.

    Args:
        every: Digest the whole state within this many commits. 0 means never, and None as often as ``COST_SHARE`` allows.
    """

    def __init__(self, every: int | None) -> None:
        self._every = every
        self._began_s: float | None = None
        self._steps_s: deque[float] = deque(maxlen=_STEPS)
        self._bytes = 0
        self._digest_s = 0.0
        self._begin_s: deque[float] = deque(maxlen=_STEPS)
        self._lay_out_s: deque[float] = deque(maxlen=_STEPS)
        self._proposal = 0
        self.step_seen = 0

    def step_begins(self, now_s: float, step: int) -> None:
        """Record the start of the step after ``step``. Repeated steps are not measured."""
        if self._began_s is not None and step == self.step_seen + 1:
            self._steps_s.append(now_s - self._began_s)
        self._began_s = now_s
        self.step_seen = step

    def digested(self, size_bytes: int, seconds: float) -> None:
        """Record that digesting ``size_bytes`` took ``seconds`` of CPU or accelerator time."""
        self._bytes += size_bytes
        self._digest_s += seconds

    def began(self, seconds: float) -> None:
        """Record the CPU time that the training thread spent starting the digest of a slice."""
        self._begin_s.append(seconds)

    def laid_out(self, seconds: float) -> None:
        """Record the CPU time that the training thread spent on the layout, once per cycle."""
        self._lay_out_s.append(seconds)

    @property
    def is_measured(self) -> bool:
        """Whether a digest has been timed."""
        return self._bytes > 0

    @property
    def wants_measure(self) -> bool:
        """Whether enough steps were measured and the first digest should be timed now."""
        return self._every is None and len(self._steps_s) >= _WARM_UP_STEPS and not self.is_measured

    @property
    def bytes_per_s(self) -> float:
        """The measured digest speed, or 0 if unknown."""
        return self._bytes / self._digest_s if self._digest_s > 0 else 0.0

    def proposal(self, size_bytes: int, units: int) -> int:
        """Return the number of slices that this rank proposes, or 0 for no digests.

        Args:
            size_bytes: Size of the shared state.
            units: Number of units in its layout.
        """
        if self._every is not None:
            return self._every
        if not self.is_measured or len(self._steps_s) < _WARM_UP_STEPS:
            return self._proposal
        wanted = wanted_slices(self.cost_s(size_bytes, units), statistics.median(self._steps_s))
        if not self._proposal or not self._proposal / _CHANGE <= wanted <= self._proposal * _CHANGE:
            self._proposal = wanted
        return self._proposal

    def cost_s(self, size_bytes: int, units: int) -> float:
        """Return the seconds needed to digest the whole state once, in at most ``units`` slices."""
        begin_s = statistics.median(self._begin_s) if self._begin_s else 0.0
        speed = self.bytes_per_s
        lay_out_s = statistics.median(self._lay_out_s) if self._lay_out_s else 0.0
        return lay_out_s + units * begin_s + (size_bytes / speed if speed else 0.0)
