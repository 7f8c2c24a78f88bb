"""Lets the groups share an evaluation of Trainer, if the loss is all that it computes."""

from __future__ import annotations

import inspect
import itertools
import math
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from numbers import Number
from typing import Any

import numpy as np
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader, SequentialSampler, Subset
from transformers.trainer_utils import EvalLoopOutput

from torchft_plus.data.by_index import options_of
from torchft_plus.manager.job.services import JobServices
from torchft_plus.process.patching import replaced

_SEE_BATCHES = ("evaluation_loop", "prediction_step", "compute_loss", "get_eval_dataloader")
"""A subclass that overrides one of these may collect metrics of its own, as TRL's trainers do."""
_LIBRARIES = ("torch", "transformers", "peft", "accelerate", "deepspeed", "torchft_plus")
_DEPTH = 2
_ITEMS = 64
"""A module's attributes are searched ``_DEPTH`` containers deep, and each container this far."""


def sharing_evaluations(trainer: Any, services: JobServices) -> AbstractContextManager[None]:
    """Return a block in which ``trainer`` shares its evaluations. All groups that hold the state must enter it."""
    if services.sharing_groups < 2 or not all(services.exchange(_computes_only_the_loss(trainer))):
        return nullcontext()
    return replaced(trainer, evaluation_loop=partial(_evaluate, trainer, trainer.evaluation_loop, services))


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
        and all(getattr(method, "__module__", "") == transformers.Trainer.__module__ for method in methods)
        and all(getattr(method, "__module__", "").startswith("transformers.") for method in callbacks)
    )


def _evaluate(
    trainer: Any, loop: Callable[..., Any], services: JobServices, loader: Any, *args: Any, **options: Any
) -> Any:
    """Return what ``loop``, which is the trainer's ``evaluation_loop``, returns for ``loader``."""
    parts = _parts_of(trainer, loader, services.sharing_groups) if options.get("prediction_loss_only") else []
    if len(parts) < 2:
        return loop(loader, *args, **options)
    name, metrics = f"{options.get('metric_key_prefix', 'eval')}_loss", dict[str, float]()
    named: dict[str, Any] = options_of(loader.base_dataloader) | {"persistent_workers": False}
    drop_last, size = trainer.args.dataloader_drop_last, trainer.args.eval_batch_size

    others = set(range(len(parts)))
    """The parts that this group has not evaluated."""

    def loss_of(part: int) -> float:
        others.discard(part)
        subset = Subset(loader.dataset, [index for indices in parts[part] for index in indices])
        own = trainer.accelerator.prepare(DataLoader(subset, size, drop_last=drop_last, **named))
        # The filter would hide how many batches a part's mean covers.
        with replaced(trainer.args, logging_nan_inf_filter=False):
            metrics.update(loop(own, *args, **options).metrics)
        return metrics.get(name, math.nan)

    before = _collected_by(trainer.model)
    losses = services.share_work(f"{name} of {len(loader.dataset)}", len(parts), loss_of)
    if len(others) == len(parts):
        loss_of(0)  # Only a forward shows whether the model collects.
    if any(services.exchange(before != _collected_by(trainer.model))):
        for part in sorted(others):  # The model collects a metric, so it must see every batch.
            loss_of(part)
    if not all(map(math.isfinite, losses)):
        return loop(loader, *args, **options)
    counts = [sum(map(len, part[:1] if drop_last else part)) for part in parts]
    metrics[name] = sum(loss * count for loss, count in zip(losses, counts, strict=True)) / sum(counts)
    trainer.callback_handler.eval_dataloader = loader
    return EvalLoopOutput(None, None, metrics, len(loader.dataset))  # pyright: ignore[reportArgumentType]


def _collected_by(model: nn.Module) -> list[object]:
    """Return a summary that changes when a module outside the libraries counts or appends something in its forward."""
    return [
        _summary(value, _DEPTH)
        for module in filter(_is_own, model.modules())
        for name, value in vars(module).items()
        if name not in ("training", "_parameters", "_modules")
    ]


def _is_own(module: nn.Module) -> bool:
    """FSDP2 gives a module a subclass of its own, so the base classes count too."""
    kinds = (kind for kind in type(module).__mro__ if issubclass(kind, nn.Module))
    return any(kind.__module__.partition(".")[0] not in _LIBRARIES for kind in kinds)


def _summary(value: Any, depth: int) -> object:
    if isinstance(value, torch.Tensor):
        return id(value), 0 if value.is_inference() else value._version  # pyright: ignore[reportPrivateUsage]
    if isinstance(value, Number):
        return repr(value)
    if isinstance(value, np.ndarray):
        return value.flat[:_ITEMS].tobytes()  # pyright: ignore[reportUnknownMemberType]
    inner: Any = (
        value if isinstance(value, dict | list | tuple | set | deque) else getattr(value, "__dict__", {})
    )
    items: Iterable[Any] = getattr(inner, "values", lambda: inner)()
    first = list(itertools.islice(items, _ITEMS if depth else 0))  # Another thread may change the container.
    return len(inner), [_summary(item, depth - 1) for item in first]


def _parts_of(trainer: Any, loader: Any, groups: int) -> list[list[range]]:
    """Return the parts of a loader that reads a map-style dataset in order. Any other has none."""
    batches = getattr(loader, "batch_sampler", None)
    sampler = getattr(getattr(batches, "batch_sampler", batches), "sampler", None)
    if type(sampler) is not SequentialSampler or not hasattr(loader, "base_dataloader"):
        return []
    return split_samples(len(loader.dataset), trainer.args.eval_batch_size * trainer.args.world_size, groups)
