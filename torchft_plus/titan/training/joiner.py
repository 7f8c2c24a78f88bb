"""Startup of a trainer that will fetch its state: skips random weight initialization, and warms up a standby."""

from __future__ import annotations

import itertools
import logging
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from functools import partial, wraps
from typing import Any
from unittest import mock

import torch

logger = logging.getLogger(__name__)

_DRAWS = ("_no_grad_normal_", "_no_grad_trunc_normal_", "_no_grad_uniform_")
"""All random initialisers of ``torch.nn.init`` end in these. torchtitan keeps the public ones in its configs."""
_STOCK = ("torch", "torchtitan", "torchft_plus", "builtins", "abc", "typing", "typing_extensions")


def without_drawing_weights(trainer: Any, parallelize: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap torchtitan's ``parallelize_fn``, so that on a joiner ``init_weights`` zeroes parameters instead of sampling.

    Custom models and trainers are not changed. They may draw more random numbers later, and a seed makes those
    equal across groups only if all groups drew the same numbers before.
    """

    @wraps(parallelize)
    def parallelize_for_joiner(*arguments: Any, **named: Any) -> Any:
        model = parallelize(*arguments, **named)
        if trainer.needs_no_weights and _are_stock([trainer, *model.modules()]):
            model.init_weights = partial(_init_with_zeros, model)
        return model

    return parallelize_for_joiner


def _are_stock(parts: Iterable[object]) -> bool:
    classes = {base for kind in set(map(type, parts)) for base in kind.__mro__}
    return all(one.__module__.partition(".")[0] in _STOCK for one in classes)


def _init_with_zeros(model: Any, **named: Any) -> None:
    """Run ``init_weights`` without sampling. It cannot be skipped: it computes buffers (RoPE's) that are not fetched."""

    def zero_or(draw: Callable[..., Any], tensor: torch.Tensor, *rest: Any, **more: Any) -> Any:
        return tensor.zero_() if isinstance(tensor, torch.nn.Parameter) else draw(tensor, *rest, **more)

    logger.info("other groups hold the state: no weights are drawn")
    del model.init_weights
    with ExitStack() as patches:
        for name in _DRAWS:
            if draw := getattr(torch.nn.init, name, None):
                patches.enter_context(mock.patch.object(torch.nn.init, name, partial(zero_or, draw)))
        model.init_weights(**named)


def warm_up(trainer: Any, train_step: Callable[..., None]) -> None:
    """Run one step within the group, to compile kernels, map memory and finish lazy imports.

    The state that the standby fetches later overwrites the step's effect on parameters, optimizers and buffers.

    Args:
        trainer: The ``FaultTolerantMixin``, before its components are wrapped.
        train_step: The ``train_step`` of the underlying trainer class.
    """
    trainer.batches.seek(0)
    ((inputs, labels),) = trainer.batches.prefetch(1)
    with (
        mock.patch.object(trainer, "forward_backward_step", trainer.compute_micro_batch),
        mock.patch.object(trainer.lr_schedulers, "step", lambda: None),
        mock.patch.object(trainer.metrics_processor, "should_log", lambda step: False),
    ):
        train_step((dict(inputs), labels) for _ in itertools.count())
    trainer.optimizers.zero_grad(set_to_none=True)
    trainer.ntokens_seen = 0
    if trainer.plugin.fault_tolerance.windows.semi_sync_method is not None:
        for optimizer in trainer.optimizers:
            optimizer.state.clear()  # Inner optimizers are not fetched.
