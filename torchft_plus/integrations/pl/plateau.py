"""Gives a restarted or resumed process the metrics with which Lightning steps its ``reduce_on_plateau`` schedulers.

Lightning steps them with the last value that this process has logged, and only after it has saved its checkpoints.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.pl.package import package_of

_KEY = "plateau"
_STEP_MISSED = Reservation(Code.SCHEDULER_STEP_MISSED, "a scheduler missed a step when the job resumed")


class Monitors:
    """Create it before the first step, under automatic optimization. It does nothing without such a scheduler."""

    def __init__(self, trainer: Any, job: Job) -> None:
        self._trainer = trainer
        self._job = job
        self._configs = [config for config in trainer.lr_scheduler_configs if config.reduce_on_plateau]
        self._updated: dict[str, int] = {}
        """For "step" and "epoch", the step after which Lightning has last updated the schedulers."""
        self._is_repeating = False
        """Whether Lightning runs code before this process's first step, which the checkpoint has lacked."""
        if not self._configs:
            return
        job.plateaus.schedulers += [config.scheduler for config in self._configs]
        keys = [config.monitor for config in self._configs]
        job.manager.state.register_values(
            "monitored metrics",
            lambda: _numbers(trainer.callback_metrics, keys),
            lambda numbers: _set_numbers(trainer.callback_metrics, numbers),
            shared=False,
        )
        loop = trainer.fit_loop.epoch_loop
        update = loop.update_lr_schedulers
        lacks_metric = package_of(trainer).fabric("utilities.exceptions.MisconfigurationException")

        def update_and_note(interval: str, update_plateau_schedulers: bool) -> None:
            try:
                update(interval, update_plateau_schedulers)
            except lacks_metric as error:
                if not self._is_repeating or job.manager.last_outcome is not None:
                    raise
                job.storage.warn(
                    "the checkpoint lacks a metric of its last batches, so a run that continues from it misses one step "
                    f"of a scheduler ({error}). To avoid that, resume from a checkpoint of another step",
                    _STEP_MISSED,
                )
            if update_plateau_schedulers:
                self._updated[interval] = job.manager.current_step()

        loop.update_lr_schedulers = update_and_note

    def for_checkpoint(self) -> dict[str, Any]:
        """Return what ``resume`` needs, as entries of the checkpoint's progress."""
        if not self._configs:
            return {}
        trainer = self._trainer
        loop = self._trainer.fit_loop.epoch_loop
        counts = {"step": loop.batch_idx + 1}
        if loop._num_ready_batches_reached():
            counts["epoch"] = trainer.current_epoch + 1
        due = [
            index
            for index, config in enumerate(self._configs)
            if config.interval in counts
            and counts[config.interval] % config.frequency == 0
            and self._updated.get(config.interval) != self._job.manager.current_step()
        ]
        batches = loop.batch_progress.current
        metrics = _numbers(trainer.callback_metrics, [config.monitor for config in self._configs])
        return {_KEY: {"metrics": metrics, "due": due, "evaluated": batches.completed == batches.ready}}

    def resume(self, progress: Mapping[str, Any] | None, place: Mapping[str, Any] | None) -> None:
        """Take the scheduler steps that followed the checkpoint with this ``progress``.

        Those that follow ``place`` are left to Lightning. See ``interruption.repeat``.
        """
        self._is_repeating = place is not None
        if place is None:
            taken = ["step", "epoch"]
        elif place.get("is_validated"):
            taken = ["step"]
        else:
            taken = []
        self._updated = dict.fromkeys(taken, self._job.manager.current_step())
        if not (self._configs and progress and _KEY in progress):
            return
        saved = progress[_KEY]
        metrics = self._trainer.callback_metrics
        _set_numbers(metrics, saved["metrics"])
        for config in (candidate for index, candidate in enumerate(self._configs) if index in saved["due"]):
            if saved["evaluated"] and config.interval in taken and config.monitor in metrics:
                self._trainer.lightning_module.lr_scheduler_step(config.scheduler, metrics[config.monitor])


def _numbers(metrics: Mapping[str, Any], keys: list[str]) -> dict[str, float]:
    return {key: float(metrics[key]) for key in keys if key in metrics}


def _set_numbers(metrics: dict[str, Any], numbers: Mapping[str, float]) -> None:
    metrics.update({key: torch.tensor(number, dtype=torch.float64) for key, number in numbers.items()})
