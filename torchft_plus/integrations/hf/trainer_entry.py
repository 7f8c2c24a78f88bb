"""Where the stock Trainer would continue in its data after it has loaded a checkpoint."""

from __future__ import annotations

import math
from pathlib import Path
from typing import Any, cast

from accelerate.data_loader import prepare_data_loader, skip_first_batches
from torch.utils.data import DataLoader, DistributedSampler
from transformers.trainer_utils import has_length

from lighthouse.common import strict_paths
from torchft_plus.core.manager.job.resuming.loading import CheckpointMismatch
from torchft_plus.integrations.common.job import SAME_LAYOUT
from torchft_plus.scripting.loaders.positions.entry import Entry
from torchft_plus.scripting.loaders.step_loader import StepLoader


def stock_entry(trainer: Any, loader: StepLoader, folder: Path, steps_per_epoch: int) -> Entry:
    """Return the entry for a trainer that has loaded its ``state`` from ``folder``.

    Raises:
        CheckpointMismatch: the checkpoint shows that its steps had another size.
    """
    state = trainer.state
    args = trainer.args
    epoch, steps = divmod(state.global_step, steps_per_epoch)
    batches = steps * loader.accumulate
    is_sized = has_length(cast("Any", loader))
    if is_sized:
        reached = epoch + batches / len(loader)
        if not math.isclose(reached, state.epoch or 0, rel_tol=0, abs_tol=1e-9):
            raise CheckpointMismatch(
                f"{folder} has trained {state.epoch:.4g} epochs in {state.global_step} steps, but this run's "
                f"{loader.world_size} ranks would have trained {reached:.4g}: {SAME_LAYOUT}"
            )
    else:
        ranks = len(list(strict_paths.glob(folder, "rng_state*.pth")))
        if ranks and ranks * state.train_batch_size != loader.world_size * args.train_batch_size:
            raise CheckpointMismatch(
                f"{folder} was saved by {ranks} ranks with batches of {state.train_batch_size}, but this run has "
                f"{loader.world_size} with batches of {args.train_batch_size}: {SAME_LAYOUT}"
            )
    if not batches or not is_sized:
        return Entry(epoch, batches, batches)
    batch_sampler = getattr(trainer._loaders.unsplit(), "batch_sampler", None)
    keeps_order = (
        hasattr(batch_sampler, "set_epoch")  # Trainer calls that itself.
        # Only the script's own sampler has it here. Accelerate links the seedable one that it adds later.
        or not hasattr(getattr(batch_sampler, "sampler", None), "set_epoch")
        or bool(args.accelerator_config.dispatch_batches)
        or _skipping_keeps_set_epoch(loader.world_size)
    )
    return Entry(epoch, batches, batches, keeps_order)


def _skipping_keeps_set_epoch(ranks: int) -> bool:
    """Return whether the epoch reaches the sampler through the wrappers with which Accelerate splits and skips batches."""
    data: Any = range(ranks)
    sampler = DistributedSampler[int](data, 1, 0)
    split = prepare_data_loader(DataLoader(data, sampler=sampler), num_processes=ranks, process_index=0)
    skipping: Any = skip_first_batches(split, 1)
    skipping.set_epoch(1)
    return sampler.epoch == 1
