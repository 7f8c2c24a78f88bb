"""Where Lightning's own loop would continue in its data after it has loaded a checkpoint.

It keeps its count of the epoch's batches, but reads a loader without a ``state_dict`` from the start. Its first iterator
is created before the sampler has its epoch, and workers draw their indices at once.
"""

from __future__ import annotations

from typing import Any

from torchft_plus.core.manager.job.resuming.loading import CheckpointMismatch
from torchft_plus.integrations.common.job import SAME_LAYOUT
from torchft_plus.scripting.loaders.positions.entry import Entry


def stock_entry(trainer: Any, length: int | None, has_workers: bool, is_stateful: bool) -> Entry:
    """Return the entry for a trainer that has restored its loops and set up its data.

    Args:
        trainer: Lightning's trainer.
        length: the batches of one rank's loader, without ``limit_train_batches``. None if it has no length.
        has_workers: the loader has worker processes.
        is_stateful: the checkpoint holds a state of the loader.

    Raises:
        CheckpointMismatch: the checkpoint's epochs had another length, or its next step would lack batches.
    """
    fit_loop = trainer.fit_loop
    path = trainer.ckpt_path
    progress = fit_loop.epoch_loop.batch_progress
    limit = trainer.num_training_batches
    epoch = fit_loop.epoch_progress.current.processed
    done = progress.current.processed
    if length is not None and (done != limit if progress.is_last_batch else done >= limit):
        least = "" if progress.is_last_batch else "more than "
        raise CheckpointMismatch(
            f"{path} was saved with {least}{done} batches in an epoch, but this run has {limit}: {SAME_LAYOUT}"
        )

    def entry(epoch: int, batches: int = 0, first_read: int = 0) -> Entry:
        return Entry(epoch, batches, first_read, sets_sampler_epoch=not has_workers)

    def require_whole_step(is_whole: bool) -> None:
        if not is_whole:
            raise CheckpointMismatch(
                f"after the {done} batches of {path}, Lightning would take a step with fewer than "
                f"accumulate_grad_batches={trainer.accumulate_grad_batches}: resume from a checkpoint that "
                "every_n_train_steps has saved within an epoch, with the same accumulation"
            )

    if not fit_loop.restarting:
        return entry(epoch)
    ends_step = done % trainer.accumulate_grad_batches == 0
    if not progress.is_last_batch:
        require_whole_step(ends_step)
        # Lightning reads one batch ahead in a loader without a length, and the state includes that one.
        return entry(epoch, done, done + (length is None) if is_stateful else 0)
    if is_within_last_batch(trainer):
        require_whole_step(ends_step or done == limit)
        return entry(epoch + 1)
    # Lightning enters an epoch whose batches count as done. It leaves that at once only if a validation is due.
    if fit_loop.epoch_loop._should_check_val_fx(fit_loop._data_fetcher):
        return Entry(epoch + 1)
    if done < limit:
        require_whole_step(ends_step)
        return entry(epoch)
    require_whole_step(limit == length or trainer.accumulate_grad_batches == 1)
    return entry(epoch, done - 1)


def is_within_last_batch(trainer: Any) -> bool:
    """Return whether the checkpoint is from ``on_train_batch_end`` of an epoch's last batch. Lightning skips that epoch's end."""
    progress = trainer.fit_loop.epoch_loop.batch_progress
    return progress.is_last_batch and progress.total.completed < progress.total.processed
