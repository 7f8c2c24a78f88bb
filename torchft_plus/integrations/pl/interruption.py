"""What Lightning does between two batches, if the job resumes from a checkpoint that lacks it.

The job may have left within a validation. Or a callback has saved after a batch, before the validation or the epoch's end.
A *place* holds what is needed to continue from there.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import torch

from lighthouse.common.reservations import Code, Reservation
from torchft_plus.core.manager.job.saves.storage_errors import cause_of
from torchft_plus.core.process.patching import replaced
from torchft_plus.integrations.common.job import Job
from torchft_plus.integrations.pl.file_names import STAMP_KEY, Stamp
from torchft_plus.integrations.pl.package import package_of

_OF_SAVERS = ("_last_global_step_saved", "_last_checkpoint_saved", "_defer_save_until_validation")
"""These decide what a ``ModelCheckpoint`` saves after the validation, and its ``state_dict`` lacks them."""
_HOOKS = ("on_validation_epoch_end", "on_validation_end", "on_train_epoch_end")
_METRICS = "metrics"
_HOOK_FAILED = Reservation(
    Code.EPOCH_END_SKIPPED, "an on_train_epoch_end was cut short when the job resumed", is_guess=True
)
"""The rest of the hook may only log."""


def make_interruptible(trainer: Any, job: Job) -> None:
    """Let the group leave between two batches of the validations in ``fit``."""
    loop = trainer.fit_loop.epoch_loop.val_loop
    stock_run = loop.run

    def run() -> Any:
        with job.evaluating(partial(_place, trainer)):
            return stock_run()

    loop.run = run


def _ends_epoch(trainer: Any) -> bool:
    return _has_all_steps(trainer) or bool(trainer.fit_loop.epoch_loop._num_ready_batches_reached())


def _has_all_steps(trainer: Any) -> bool:
    return 0 <= trainer.max_steps <= trainer.global_step


def _metrics(trainer: Any) -> dict[str, float]:
    metrics = dict(trainer._logger_connector._callback_metrics)
    if _ends_epoch(trainer):
        metrics |= trainer.fit_loop.epoch_loop._results.metrics(on_step=False)["callback"]
    return {
        name: float(value)
        for name, value in metrics.items()
        if isinstance(value, torch.Tensor) and value.numel() == 1
    }


def _place(trainer: Any) -> dict[str, Any]:
    loop = trainer.fit_loop.epoch_loop
    return {
        "ends_epoch": _ends_epoch(trainer),
        "follows_checkpoint": any(
            getattr(saver, "_last_global_step_saved", None) == trainer.global_step
            for saver in trainer.checkpoint_callbacks
        ),
        "epochs": trainer.fit_loop.epoch_progress.state_dict(),
        "batches": loop.batch_progress.state_dict(),
        "logged_step": loop._batches_that_stepped,
        "global_step": trainer.global_step,
        "metrics": _metrics(trainer),
        "savers": [
            {name: getattr(saver, name) for name in _OF_SAVERS if hasattr(saver, name)}
            for saver in trainer.checkpoint_callbacks
        ],
    }


def unfinished_loops(checkpoint: Mapping[str, Any]) -> Mapping[str, Any] | None:
    """Return the state of the fit loop if ``checkpoint`` was saved after a batch, and before the end of its epoch."""
    if "loops" not in checkpoint:
        return None
    loops = checkpoint["loops"]["fit_loop"]
    epochs = loops["epoch_progress"]["current"]
    batches = loops["epoch_loop.batch_progress"]["current"]
    follows_batch = 0 < batches["processed"] == batches["ready"]
    return loops if follows_batch and epochs["started"] > epochs["processed"] else None


def acts_between_batches(trainer: Any) -> bool:
    """Return whether a validation or the end of an epoch may change what is trained. A manual loop resumes by itself."""
    module = trainer.lightning_module
    if not module.automatic_optimization:
        return False
    root = package_of(trainer).trainer_root
    hooks = [getattr(owner, name) for owner in (*trainer.callbacks, module) for name in _HOOKS]
    has_own_hook = not all(str(getattr(hook, "__module__", "")).startswith(f"{root}.") for hook in hooks)
    has_plateau = any(config.reduce_on_plateau for config in trainer.lr_scheduler_configs)
    return has_own_hook or has_plateau or bool(trainer.early_stopping_callbacks)


def for_checkpoint(trainer: Any, checkpoint: Mapping[str, Any]) -> dict[str, Any]:
    """Return what ``place_of`` needs beside Lightning's own entries, as entries of the checkpoint's progress."""
    is_needed = unfinished_loops(checkpoint) is not None and acts_between_batches(trainer)
    return {_METRICS: _metrics(trainer)} if is_needed else {}


def place_of(
    trainer: Any, loops: Mapping[str, Any], progress: Mapping[str, Any], has_all_batches: bool
) -> dict[str, Any] | None:
    """Return the place of a checkpoint, or None if it lacks nothing that may change what is trained.

    Args:
        trainer: Lightning's trainer, which has restored it.
        loops: its ``unfinished_loops``.
        progress: our entry in it.
        has_all_batches: whether the run's position is in a later epoch than Lightning's.
    """
    batches = loops["epoch_loop.batch_progress"]
    is_validated = batches["current"]["completed"] == batches["current"]["ready"]
    ends_epoch = has_all_batches or _has_all_steps(trainer)
    if (is_validated and not ends_epoch) or not acts_between_batches(trainer):
        return None
    completed = {name: batches[name] | {"completed": batches[name]["ready"]} for name in ("total", "current")}
    stamp = Stamp.find(progress.get(STAMP_KEY, "").encode())
    kind = package_of(trainer).pytorch("callbacks.ModelCheckpoint")
    savers = [saver for saver in trainer.checkpoint_callbacks if isinstance(saver, kind)]
    writer = savers[stamp.saver] if stamp is not None and stamp.saver < len(savers) else None
    step = trainer.global_step
    return {
        "ends_epoch": ends_epoch,
        "is_validated": is_validated,
        "follows_checkpoint": True,
        "epochs": loops["epoch_progress"],
        "batches": batches | completed,
        "logged_step": step if is_validated else step - 1,
        "global_step": step,
        "metrics": progress.get(_METRICS, {}),
        "savers": [
            {"_last_global_step_saved": step} if saver is writer else {}
            for saver in trainer.checkpoint_callbacks
        ],
    }


def run_even_if_done(fit_loop: Any) -> None:
    """Run the fit loop. Lightning would skip it after ``max_steps``, and with it the last validation."""
    kind = fit_loop.__class__
    with replaced(kind, skip=False):
        kind.run(fit_loop)


def repeat(trainer: Any, job: Job, place: dict[str, Any]) -> None:
    """Do what Lightning would have done from ``place`` to the next batch. This moves its counters."""
    fit_loop = trainer.fit_loop
    loop = fit_loop.epoch_loop
    fit_loop.epoch_progress.load_state_dict(place["epochs"])
    loop.batch_progress.load_state_dict(place["batches"])
    loop._batches_that_stepped = place["logged_step"]
    trainer.callback_metrics.update({name: torch.tensor(value) for name, value in place["metrics"].items()})
    for saver, attributes in zip(trainer.checkpoint_callbacks, place["savers"], strict=False):
        vars(saver).update(attributes)
    if not place.get("is_validated"):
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
            "last batch. Training continues without the rest of the hook. If that changes what is trained, keep what the "
            "hook reads in a callback's state_dict",
            _HOOK_FAILED,
        )
        return None
