"""Lets a launcher adopt a run with long event logs at once, and reads the logs in full while it supervises."""

from __future__ import annotations

import time
from collections import deque
from pathlib import Path

from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from torchft_plus.launch.event_folder import events_so_far, read_history

SLICE_S = 0.02
"""How long one call of ``work`` may delay the supervisor."""


class Backlog:
    """The history of an adopted run.

    ``history`` at first lacks the routine events of all but the latest steps. That is enough for every decision, but not for
    the verdict and the charts, which are replaced once the full logs have been read.

    Args:
        folder: the run folder.

    Raises:
        ConfigError: a later release wrote the folder.
    """

    def __init__(self, folder: Path) -> None:
        self._old = events_so_far(folder)
        self.history = read_history(folder, skim=True)
        self._full: RunHistory | None = RunHistory()
        self._new: deque[Event] = deque()

    def add(self, event: Event) -> None:
        """Receive an event that the caller has added to ``history``."""
        if self._full is not None:
            self._new.append(event)

    def work(self, for_s: float = SLICE_S) -> None:
        """Read on for a while. With ``math.inf``, complete ``history``."""
        until_s = time.monotonic() + for_s
        while self._full is not None and time.monotonic() < until_s:
            if (event := next(self._old, None)) is not None or self._new:
                self._full.add(event or self._new.popleft())
            else:
                self.history.take_past(self._full)
                self._full = None
