"""Describes torchtitan's optimizer container so that a joiner can replay its steps."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist

from torchft_plus.titan.training.port import Optimizers

_LOCAL = (
    "torchtitan.components.optim",
    "torchtitan.models.common.aux_loss",
    "torchtitan.train",
    "torchft_plus.",
)
"""Prefixes of the modules whose steps and hooks run no collectives, once ``BatchStatistics`` has joined."""


def container_may_be_collective(container: Optimizers) -> bool:
    """Return True if the container's class or any optimizer hook is unknown code that may communicate.

    The optimizers' own steps are examined when a step is recorded, by ``state.joiner.collective``.
    """
    hooks: list[Any] = []
    optimizers: list[Any] = [container, *container]
    for optimizer in optimizers:
        hooks += [
            *optimizer._optimizer_step_pre_hooks.values(),
            *optimizer._optimizer_step_post_hooks.values(),
        ]
    known = all(
        (getattr(owner, "__module__", None) or "").startswith(_LOCAL) for owner in (type(container), *hooks)
    )
    return dist.get_world_size() > 1 and not known
