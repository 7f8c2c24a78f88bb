"""Lets a launcher adopt a run with long event logs at once, and reads the logs in full while it supervises."""

from __future__ import annotations

import math
import time
from collections import deque
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from lighthouse.common.io_queue import IoQueue
from lighthouse.history.event import Event
from lighthouse.history.run import RunHistory
from torchft_plus.core.launch.events.event_folder import events_so_far, read_history

SLICE_S = 0.02
"""How long the reading thread competes with the supervisor after one call of ``work``."""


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
        self._old: Iterator[Event] | None = events_so_far(folder)
        """None once it has been read to its end."""
        self.history = read_history(folder, skim=True)
        self._full: RunHistory | None = RunHistory()
        self._new: deque[Event] = deque()
        self._reader = IoQueue("backlog reader")

    def add(self, event: Event) -> None:
        """Receive an event that the caller has added to ``history``."""
        if self._full is not None:
            self._new.append(event)

    def work(self, for_s: float = SLICE_S) -> None:
        """Let a thread read on for a while. With ``math.inf``, wait until ``history`` is complete, as the verdict must."""
        if for_s == math.inf:
            self._reader.flush(math.inf)
        if self._full is None or not self._reader.is_idle:
            return
        if self._old is not None:
            self._reader.submit(partial(self._read, self._full, for_s))
            if for_s < math.inf:
                return
            self._reader.flush(math.inf)
        until_s = time.monotonic() + for_s
        while self._new and time.monotonic() < until_s:
            self._full.add(self._new.popleft())
        if not self._new:
            self.history.take_past(self._full)
            self._full = None

    def _read(self, full: RunHistory, for_s: float) -> None:
        until_s = time.monotonic() + for_s
        for event in self._old or ():
            full.add(event)
            if time.monotonic() >= until_s:
                return
        self._old = None
