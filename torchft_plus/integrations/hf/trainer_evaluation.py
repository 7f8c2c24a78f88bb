"""Lets the groups share an evaluation of Trainer, if the loss is all that it computes."""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any

from torch.utils.data import DataLoader, Subset
from transformers.trainer_utils import EvalLoopOutput

from torchft_plus.core.manager.job.services import JobServices
from torchft_plus.core.process.code_origin import is_library_code
from torchft_plus.core.process.patching import replaced
from torchft_plus.integrations.common.known_code import is_library_model
from torchft_plus.integrations.hf.evaluation_loss import reads_in_order
from torchft_plus.scripting.loaders.indexed.by_index import options_of

_SEE_BATCHES = ("evaluation_loop", "prediction_step", "compute_loss", "get_eval_dataloader")
"""A subclass that overrides one of these may collect metrics of its own, as TRL's trainers do."""


def sharing_evaluations(
    trainer: Any, services: JobServices, groups: int, requested: bool | None
) -> AbstractContextManager[None]:
    """Return a block in which ``trainer`` shares its evaluations. All groups that hold the state must enter it.

    Args:
        trainer: a ``transformers.Trainer``.
        services: those of its job.
        groups: the number of groups of the stock job.
        requested: the script's ``share_evaluation``.
    """
    if services.peers.sharing_groups < 2:
        return nullcontext()
    is_safe = _runs_known_code(trainer) if requested is None else requested
    if not all(services.group.exchange(is_safe and _needs_only_the_loss(trainer))):
        return nullcontext()
    evaluate = partial(_evaluate, trainer, trainer.evaluation_loop, services, groups)
    return replaced(trainer, evaluation_loop=evaluate)


def split_samples(samples: int, round_size: int, parts: int) -> list[list[range]]:
    """Cut the samples into at most ``parts`` parts that have the batches of the whole.

    The incomplete last round goes to the first part, because Accelerate pads it with the first samples of its data.

    Args:
        samples: the number of samples.
        round_size: the samples of one batch of each rank of the stock job.
        parts: the number of parts that is wanted.
    """
    rounds = samples // round_size
    parts = min(parts, rounds)
    cuts = [round_size * (rounds * part // parts) for part in range(parts)] + [round_size * rounds]
    ranges = [[range(start, stop)] for start, stop in itertools.pairwise(cuts)]
    return [[*ranges[0], range(cuts[-1], samples)], *ranges[1:]] if ranges else []


def _needs_only_the_loss(trainer: Any) -> bool:
    return trainer.compute_metrics is None and trainer.args.metric_for_best_model in (
        None,
        "loss",
        "eval_loss",
    )


def _runs_known_code(trainer: Any) -> bool:
    """Any other code may collect a metric from the batches that it sees."""
    code = [trainer.compute_loss_func, *(getattr(trainer, name) for name in _SEE_BATCHES)]
    code += [callback.on_prediction_step for callback in trainer.callback_handler.callbacks]
    return all(map(is_library_code, code)) and is_library_model(trainer.model)


def _evaluate(
    trainer: Any,
    loop: Callable[..., Any],
    services: JobServices,
    groups: int,
    loader: Any,
    *args: Any,
    **options: Any,
) -> Any:
    """Return what ``loop``, which is the trainer's ``evaluation_loop``, returns for ``loader``."""
    parts: list[list[range]] = []
    if options.get("prediction_loss_only") and reads_in_order(loader):
        round_size = trainer.args.eval_batch_size * trainer.args.world_size * groups
        dropped = len(loader.dataset) % round_size if trainer.args.dataloader_drop_last else 0
        parts = split_samples(len(loader.dataset) - dropped, round_size, services.peers.sharing_groups)
    if len(parts) < 2:
        return loop(loader, *args, **options)
    name, metrics = f"{options.get('metric_key_prefix', 'eval')}_loss", dict[str, float]()
    named: dict[str, Any] = options_of(loader.base_dataloader) | {"persistent_workers": False}
    drop_last = trainer.args.dataloader_drop_last
    size = trainer.args.eval_batch_size

    def loss_of(part: int) -> float:
        subset = Subset(loader.dataset, [index for indices in parts[part] for index in indices])
        own = trainer.accelerator.prepare(DataLoader(subset, size, drop_last=drop_last, **named))
        # The filter would hide how many batches a part's mean covers.
        with replaced(trainer.args, logging_nan_inf_filter=False):
            metrics.update(loop(own, *args, **options).metrics)
        return metrics.get(name, math.nan)

    losses = services.peers.share_work(f"{name} of {len(loader.dataset)}", len(parts), loss_of)
    if not all(map(math.isfinite, losses)):
        return loop(loader, *args, **options)
    counts = [sum(map(len, part)) for part in parts]
    metrics[name] = sum(loss * count for loss, count in zip(losses, counts, strict=True)) / sum(counts)
    trainer.callback_handler.eval_dataloader = loader
    return EvalLoopOutput(None, None, metrics, len(loader.dataset))  # pyright: ignore[reportArgumentType]
