"""Reads the timeout of torch's default process group."""

from __future__ import annotations

from typing import Any

import torch.distributed as dist

DEFAULTS = (600.0, 1800.0)
"""The seconds that torch and the frameworks choose for NCCL and for gloo."""
_WITHOUT_LIMIT = 86_400
"""More seconds than this only turn torch's check off, as ``ddp_timeout = 180000000`` does in many recipes."""


def read_s() -> float:
    """Return the timeout, or 0 if there is none or the backend does not show it."""
    if not dist.is_initialized():
        return 0.0
    world: Any = dist.group.WORLD
    try:
        seconds: float = max(
            world._get_backend(device).options._timeout.total_seconds() for device in world._device_types
        )
    except (AttributeError, RuntimeError, ValueError):
        return 0.0
    return seconds if seconds <= _WITHOUT_LIMIT else 0.0
