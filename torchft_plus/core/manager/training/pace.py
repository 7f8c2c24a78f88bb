"""Measures how much of a step this rank spends computing, and how much is spare. Pure."""

from __future__ import annotations


class Pace:
    """Times the last step from the training loop's calls. All ``now`` arguments are seconds on the same clock.

    A trainer that skips forward and backward while catching up, as TorchTitan's does, has nearly the whole step to
    spare. One that computes anyway has only the time that it waits for the other groups.
    """

    def __init__(self) -> None:
        self.spare_ms = 0.0
        """The time not spent computing in the last complete step; 0 before the first."""
        self._began: float | None = None
        self._compute_began: float | None = None
        self._computed_s = 0.0

    def step_begins(self, now: float) -> None:
        """Record a call of ``start_step``."""
        if self._began is not None:
            self.spare_ms = 1000 * max(0.0, now - self._began - self._computed_s)
        self._began = now
        self._computed_s = 0.0

    def compute_begins(self, now: float) -> None:
        """Record the start of forward and backward."""
        self._compute_began = now

    def compute_ends(self, now: float) -> None:
        """Record a call of ``finish_step``."""
        if self._compute_began is not None:
            self._computed_s += now - self._compute_began
            self._compute_began = None
