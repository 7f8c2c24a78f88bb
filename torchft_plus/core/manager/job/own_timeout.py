"""Tells the launcher's watchdog the timeout that the script has given torch's process group (docs/scripts.md)."""

from __future__ import annotations

from collections.abc import Collection

from torchft_plus.core.manager.job.events import JobEvents
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.settings import Settings
from torchft_plus.core.manager.training.outcome import StepPlan
from torchft_plus.core.process import group_timeout, succession


class OwnTimeout(StepObserver):
    """Logs ``own_timeout`` whenever that changes, as TorchTitan's does after the first step.

    Args:
        settings, events: the Manager's.
        defaults: the seconds that the group has if the user has set none.
    """

    stage = Stage.SCRIPT

    def __init__(
        self, settings: Settings, events: JobEvents, defaults: Collection[float] = group_timeout.DEFAULTS
    ) -> None:
        self._settings = settings
        self._events = events
        self._defaults = defaults
        self._logged_s = 0.0

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        if self._settings.group_rank or not self._settings.has_watchdog or succession.overlaps():
            return
        seconds = group_timeout.read_s()
        if seconds in self._defaults:
            seconds = 0.0
        if seconds != self._logged_s:
            self._logged_s = seconds
            self._events.emit("own_timeout", seconds=seconds)
