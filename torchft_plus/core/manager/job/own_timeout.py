"""Tells the launcher's watchdog the timeout that the script has given torch's process group (docs/scripts.md)."""

from __future__ import annotations

from collections.abc import Collection

from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.training.outcome import StepPlan
from torchft_plus.core.process import group_timeout, succession


class OwnTimeout(StepObserver):
    """Logs ``own_timeout`` whenever that changes, as TorchTitan's does after the first step.

    Args:
        job: the Manager's.
        defaults: the seconds that the group has if the user has set none.
    """

    stage = Stage.SCRIPT

    def __init__(self, job: JobServices, defaults: Collection[float] = group_timeout.DEFAULTS) -> None:
        self._job = job
        self._defaults = defaults
        self._logged_s = 0.0

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        if self._job.settings.group_rank or not self._job.settings.has_watchdog or succession.overlaps():
            return
        seconds = group_timeout.read_s()
        if seconds in self._defaults:
            seconds = 0.0
        if seconds != self._logged_s:
            self._logged_s = seconds
            self._job.emit("own_timeout", seconds=seconds)
