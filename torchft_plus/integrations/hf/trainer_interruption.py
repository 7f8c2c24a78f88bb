"""An evaluation of Trainer within which the job has left, and which it repeats when it resumes."""

from __future__ import annotations

import time
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any

from transformers import TrainerState

from torchft_plus.core.manager.job.folders.staging import complete_update
from torchft_plus.core.manager.job.saves.storage_errors import retried
from torchft_plus.core.state.errors import StateError
from torchft_plus.integrations.common.job import INTERRUPTED, Job
from torchft_plus.integrations.hf import checkpoint_folder


def interruptible(trainer: Any, job: Job) -> AbstractContextManager[None]:
    """Return the block for an evaluation that follows a step or an epoch."""
    rows = len(trainer.state.log_history)
    place = {
        "saves": bool(trainer.control.should_save),
        "epoch": trainer.state.epoch,
        "follows_checkpoint": trainer.callback_handler.saved_step == trainer.state.global_step,
    }

    def on_interruption() -> dict[str, Any]:
        assert job.loader is not None
        del trainer.state.log_history[rows:]  # Each of several datasets has a row of its own.
        is_last_step = not job.loader.batches_done or trainer.control.should_training_stop
        return place | {"ends_epoch": is_last_step and not trainer.callback_handler.has_ended_epoch}

    return job.evaluating(on_interruption)


def reload_if_repeated(trainer: Any, job: Job, checkpoint: str, progress: dict[str, Any]) -> dict[str, Any]:
    """Return the progress that belongs to the loaded state. Call on all ranks after the load.

    The writer may repeat the evaluation, and save its step again, while a late group reads that checkpoint file by file.
    Such a group has a part of each save, so it loads again what the evaluation has changed.
    """
    if not any(job.services.group.exchange(INTERRUPTED in progress)):
        return progress
    folder = Path(checkpoint)
    newer = job.services.group.from_leader(partial(_progress_after_evaluation, folder))
    if newer is None:
        return progress

    def load_results() -> None:
        saved = TrainerState.load_from_json(str(folder / "trainer_state.json"))
        trainer.state.log_history = saved.log_history
        trainer.state.best_metric = saved.best_metric
        trainer.state.best_global_step = saved.best_global_step
        trainer.state.best_model_checkpoint = saved.best_model_checkpoint

    job.storage.load_more(checkpoint, load_results)
    trainer._load_optimizer_and_scheduler(checkpoint)
    return newer


def _progress_after_evaluation(folder: Path) -> dict[str, Any] | None:
    def read() -> dict[str, Any]:
        complete_update(folder)
        return checkpoint_folder.read_progress(folder)

    try:
        progress = retried(read, str(folder))
    except (FileNotFoundError, StateError):
        return None  # The writer has trained on and pruned it, so this group fetches the state anyway.
    return None if INTERRUPTED in progress else progress


def repeat(trainer: Any, job: Job, ignore_keys: list[str] | None) -> None:
    """If the state is that of an interrupted evaluation, do what Trainer would have done from there to the next step."""
    if (place := job.take_interrupted()) is None:
        return
    if not job.manager.started:
        # With no step left, only this keeps the groups that have started together. For later ones, see ``reload_if_repeated``.
        job.barrier()

    def evaluate_and_save() -> None:
        trainer._maybe_log_save_evaluate(
            trainer._tr_loss, None, trainer.model_wrapped, None, int(place["epoch"]), ignore_keys, time.time()
        )

    trainer.state.epoch = place["epoch"]
    trainer.control.should_evaluate = True
    trainer.control.should_save = place["saves"]
    evaluate_and_save()
    if place["ends_epoch"]:
        trainer.control = trainer.callback_handler.on_epoch_end(trainer.args, trainer.state, trainer.control)
        evaluate_and_save()
