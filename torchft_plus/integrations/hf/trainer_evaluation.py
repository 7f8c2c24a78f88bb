"""Lets the groups share an evaluation of Trainer, if the loss is all that it computes."""

from __future__ import annotations

import inspect
import itertools
import math
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial
from typing import Any

import transformers
from torch.utils.data import DataLoader, SequentialSampler, Subset
from transformers.trainer_utils import EvalLoopOutput

from torchft_plus.data.by_index import options_of
from torchft_plus.integrations.hf import collected
from torchft_plus.manager.job.services import JobServices
from torchft_plus.process.patching import replaced

_SEE_BATCHES = ("evaluation_loop", "prediction_step", "compute_loss", "get_eval_dataloader")
"""A subclass that overrides one of these may collect metrics of its own, as TRL's trainers do."""
_COLLECTS = -math.inf
"""Stands for the loss of a part in which the model has collected a metric. Each group's model must then see every part."""
_COLLECTS_TWICE = (
    "an evaluation that the groups shared was repeated, because a loss was not finite, so a metric that the model collects "
    "has seen each batch twice. Pass compute_metrics, so that each group evaluates the whole set once"
)


def sharing_evaluations(
    trainer: Any, services: JobServices, warn_once: Callable[[str], None]
) -> AbstractContextManager[None]:
    """Return a block in which ``trainer`` shares its evaluations. All groups that hold the state must enter it."""
    if services.sharing_groups < 2 or not all(services.exchange(_computes_only_the_loss(trainer))):
        return nullcontext()
    evaluate = partial(_evaluate, trainer, trainer.evaluation_loop, services, warn_once)
    return replaced(trainer, evaluation_loop=evaluate)


def split_samples(samples: int, round_size: int, parts: int) -> list[list[range]]:
    """Cut the samples into at most ``parts`` parts that have the batches of the whole.

    The incomplete last round goes to the first part, because Accelerate pads it with the first samples of its data.

    Args:
        samples: the number of samples.
        round_size: the samples of one batch of each rank in a group.
        parts: the number of parts that is wanted.
    """
    rounds = samples // round_size
    parts = min(parts, rounds)
    cuts = [round_size * (rounds * part // parts) for part in range(parts)] + [round_size * rounds]
    ranges = [[range(start, stop)] for start, stop in itertools.pairwise(cuts)]
    return [[*ranges[0], range(cuts[-1], samples)], *ranges[1:]] if ranges else []


def _computes_only_the_loss(trainer: Any) -> bool:
    methods = (inspect.unwrap(getattr(trainer, name)) for name in _SEE_BATCHES)
    callbacks = (callback.on_prediction_step for callback in trainer.callback_handler.callbacks)
    return (
        trainer.compute_metrics is None
        and trainer.compute_loss_func is None
        and trainer.args.metric_for_best_model in (None, "loss", "eval_loss")
        and all(getattr(method, "__module__", "") == transformers.Trainer.__module__ for method in methods)
        and all(getattr(method, "__module__", "").startswith("transformers.") for method in callbacks)
    )


def _evaluate(
    trainer: Any,
    loop: Callable[..., Any],
    services: JobServices,
    warn_once: Callable[[str], None],
    loader: Any,
    *args: Any,
    **options: Any,
) -> Any:
    """Return what ``loop``, which is the trainer's ``evaluation_loop``, returns for ``loader``."""
    parts = _parts_of(trainer, loader, services.sharing_groups) if options.get("prediction_loss_only") else []
    if len(parts) < 2:
        return loop(loader, *args, **options)
    name, metrics = f"{options.get('metric_key_prefix', 'eval')}_loss", dict[str, float]()
    named: dict[str, Any] = options_of(loader.base_dataloader) | {"persistent_workers": False}
    drop_last, size = trainer.args.dataloader_drop_last, trainer.args.eval_batch_size

    @cache
    def loss_of(part: int) -> float:
        subset = Subset(loader.dataset, [index for indices in parts[part] for index in indices])
        own = trainer.accelerator.prepare(DataLoader(subset, size, drop_last=drop_last, **named))
        # The filter would hide how many batches a part's mean covers.
        with replaced(trainer.args, logging_nan_inf_filter=False):
            metrics.update(loop(own, *args, **options).metrics)
        return metrics.get(name, math.nan)

    before = collected.snapshot(trainer.model)

    def has_collected() -> bool:
        return any(services.exchange(not before.is_complete or before != collected.snapshot(trainer.model)))

    def result_of(part: int) -> float:
        loss = loss_of(part)
        return _COLLECTS if has_collected() else loss

    losses = services.share_work(f"{name} of {len(loader.dataset)}", len(parts), result_of)
    collects = has_collected() or _COLLECTS in losses
    if collects:
        losses = [loss_of(part) for part in range(len(parts))]
    if not all(map(math.isfinite, losses)):
        if collects:
            warn_once(_COLLECTS_TWICE)
        return loop(loader, *args, **options)
    counts = [sum(map(len, part[:1] if drop_last else part)) for part in parts]
    metrics[name] = sum(loss * count for loss, count in zip(losses, counts, strict=True)) / sum(counts)
    trainer.callback_handler.eval_dataloader = loader
    return EvalLoopOutput(None, None, metrics, len(loader.dataset))  # pyright: ignore[reportArgumentType]


def _parts_of(trainer: Any, loader: Any, groups: int) -> list[list[range]]:
    """Return the parts of a loader that reads a map-style dataset in order. Any other has none."""
    batches = getattr(loader, "batch_sampler", None)
    sampler = getattr(getattr(batches, "batch_sampler", batches), "sampler", None)
    if type(sampler) is not SequentialSampler or not hasattr(loader, "base_dataloader"):
        return []
    return split_samples(len(loader.dataset), trainer.args.eval_batch_size * trainer.args.world_size, groups)
