"""A validation of Lightning within which the job has left, and which it repeats when it resumes."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import torch

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.saves.storage_errors import cause_of
from torchft_plus.core.process.patching import replaced
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.pl.package import package_of

_OF_SAVERS = ("_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")
"""These decide what a ``ModelCheckpoint`` saves after the validation, and its ``state_dict`` lacks them."""


def make_interruptible(trainer: Any, job: Job) -> None:
    """Let the group leave between two batches of the validations in ``fit``."""
    loop = trainer.fit_loop.epoch_loop.val_loop
    stock_run = loop.run

    def run() -> Any:
        with job.evaluating(partial(_place, trainer)):
            return stock_run()

    loop.run = run


def _place(trainer: Any) -> dict[str, Any]:
    loop = trainer.fit_loop.epoch_loop
    ends_epoch = 0 <= trainer.max_steps <= trainer.global_step or bool(loop._num_ready_batches_reached())
    metrics = dict(trainer._logger_connector._callback_metrics)
    if ends_epoch:
        metrics |= loop._results.metrics(on_step=False)["callback"]
    return {
        "ends_epoch": ends_epoch,
        "follows_checkpoint": any(
            getattr(saver, "_last_global_step_saved", None) == trainer.global_step
            for saver in trainer.checkpoint_callbacks
        ),
        "epochs": trainer.fit_loop.epoch_progress.state_dict(),
        "batches": loop.batch_progress.state_dict(),
        "logged_step": loop._batches_that_stepped,
        "global_step": trainer.global_step,
        "metrics": {
            name: float(value)
            for name, value in metrics.items()
            if isinstance(value, torch.Tensor) and value.numel() == 1
        },
        "savers": [
            {name: getattr(saver, name) for name in _OF_SAVERS if hasattr(saver, name)}
            for saver in trainer.checkpoint_callbacks
        ],
    }


def run_even_if_done(fit_loop: Any) -> None:
    """Run the fit loop. Lightning would skip it after ``max_steps``, and with it the last validation."""
    kind = fit_loop.__class__
    with replaced(kind, skip=False):
        kind.run(fit_loop)


def repeat(trainer: Any, job: Job, place: dict[str, Any]) -> None:
    """Do what Lightning would have done from the validation at ``place`` to the next batch. This moves its counters."""
    fit_loop = trainer.fit_loop
    loop = fit_loop.epoch_loop
    fit_loop.epoch_progress.load_state_dict(place["epochs"])
    loop.batch_progress.load_state_dict(place["batches"])
    loop._batches_that_stepped = place["logged_step"]
    trainer.callback_metrics.update({name: torch.tensor(value) for name, value in place["metrics"].items()})
    for saver, attributes in zip(trainer.checkpoint_callbacks, place["savers"], strict=False):
        vars(saver).update(attributes)
    loop.on_advance_end(fit_loop._data_fetcher)
    if place["ends_epoch"]:
        calls = package_of(trainer).calls
        with replaced(
            calls,
            _call_callback_hooks=partial(_call_hook, job, calls._call_callback_hooks),
            _call_lightning_module_hook=partial(_call_hook, job, calls._call_lightning_module_hook),
        ):
            fit_loop.on_advance_end()
    loop.batch_progress.is_last_batch = False
    for epochs in (fit_loop.epoch_progress.total, fit_loop.epoch_progress.current):
        epochs.ready = epochs.started = epochs.processed


def _call_hook(job: Job, call: Callable[..., Any], trainer: Any, name: str, *args: Any, **kwargs: Any) -> Any:
    """A script's ``on_train_epoch_end`` often reduces the outputs of the epoch's steps, and this process has none."""
    try:
        return call(trainer, name, *args, **kwargs)
    except Exception as error:
        if name != "on_train_epoch_end" or kwargs.get("monitoring_callbacks"):
            raise
        job.storage.warn(
            f"on_train_epoch_end has failed ({cause_of(error)}), probably because the job has resumed after that epoch's "
            "last batch. Training continues without the rest of the hook",
            Reservation(Code.EPOCH_END_SKIPPED, "an on_train_epoch_end was skipped when the job resumed"),
        )
        return None
