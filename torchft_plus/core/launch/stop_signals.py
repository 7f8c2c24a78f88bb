"""Decides what the signals that reach the launcher ask for. Pure.

One request often arrives several times. A scheduler signals a batch script and its child, and the script forwards the
signal. ``timeout`` signals its child and then its process group. A closing terminal sends SIGHUP twice. A warning by
SIGUSR1 is followed by SIGTERM. None of these may cut the save short, so only a second Ctrl-C kills.
"""

from __future__ import annotations

import signal

_LEAST_PAUSE_S = 0.5
"""A SIGINT this soon after the first is the same Ctrl-C, forwarded by a wrapper."""


class StopSignals:
    """The signals so far."""

    def __init__(self) -> None:
        self.first = 0
        """The signal that stops the run, or 0."""
        self.kills = False
        """Whether the user does not want to wait for the save."""
        self._interrupted_s: float | None = None

    def add(self, number: int, now_s: float) -> None:
        """Note a signal."""
        self.first = self.first or number
        if number != signal.SIGINT:
            return
        if self._interrupted_s is None:
            self._interrupted_s = now_s
        elif now_s - self._interrupted_s >= _LEAST_PAUSE_S:
            self.kills = True
