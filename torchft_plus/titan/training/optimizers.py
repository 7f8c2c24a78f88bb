"""What a joiner must know about torchtitan's container of optimizers in order to replay its steps."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist

_LOCAL = ("torchtitan.components.optimizer", "torchtitan.train", "torchft_plus.")
"""Modules whose steps and hooks run no collectives, once ``ExpertBalance`` has joined."""


def container_may_be_collective(container: Any) -> bool:
    """True if the class of ``container``, or a hook of it or of its optimizers, is unknown code that may communicate.

    The optimizers' own steps are examined when a step is recorded, by ``state.joiner.collective``.
    """
    hooks: list[Any] = []
    for one in (container, *container):
        hooks += [*one._optimizer_step_pre_hooks.values(), *one._optimizer_step_post_hooks.values()]
    known = all(
        (getattr(one, "__module__", None) or "").startswith(_LOCAL) for one in (type(container), *hooks)
    )
    return dist.get_world_size() > 1 and not known
