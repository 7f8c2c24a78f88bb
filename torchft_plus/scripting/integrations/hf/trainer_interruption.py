"""An evaluation of Trainer within which the job has left, and which it repeats when it resumes."""

from __future__ import annotations

import time
from contextlib import AbstractContextManager
from typing import Any

from torchft_plus.scripting.integrations.common.job import Job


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


def repeat(trainer: Any, job: Job, ignore_keys: list[str] | None) -> None:
    """If the state is that of an interrupted evaluation, do what Trainer would have done from there to the next step."""
    if (place := job.take_interrupted()) is None:
        return
    if not job.manager.started:
        # With no step left, nothing else keeps the writer from rewriting the checkpoint that a slower group still reads.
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
