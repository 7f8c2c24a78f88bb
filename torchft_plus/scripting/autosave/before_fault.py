"""Autosaves just before the step in which this group has already failed, because a second failure may end the run."""

from __future__ import annotations

import os

from torchft_plus.core.config.options import FAULT_STEP_VARIABLE
from torchft_plus.core.manager.job.observers import Stage, StepObserver
from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.manager.training.outcome import StepPlan
from torchft_plus.scripting.autosave.autosave import Autosave


class SaveBeforeFault(StepObserver):
    """Asks ``autosave`` for the steps before the one in which this group has failed.

    A step is autosaved when the next one begins. The fault may lie before that, in an evaluation or the data loader, so
    the last two steps are saved. Only a named folder serves a later launch.
    """

    stage = Stage.SCRIPT

    def __init__(self, job: JobServices, autosave: Autosave | None) -> None:
        self._job = job
        self._autosave = autosave
        self._last_step = int(os.environ.get(FAULT_STEP_VARIABLE) or 0)

    def step_begins(self, plan: StepPlan, at_boundary: bool) -> None:
        if not self._last_step or abs(plan.step - self._last_step) > 1 or plan.catching_up:
            return
        if self._autosave is None or not self._autosave.is_named or not self._job.writer.is_writer_group:
            return
        self._job.saves.checkpoints.await_background()
        if plan.step <= self._last_step:
            self._autosave.hasten()
