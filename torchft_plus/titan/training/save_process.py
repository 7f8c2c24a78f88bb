"""The process through which each rank writes with ``async_with_pinned_mem``. torch starts it once, and never again."""

from __future__ import annotations

import logging
import sys
from collections.abc import Callable
from typing import Any

logger = logging.getLogger(__name__)

_CHECKPOINT_PROCESS_S = 5.0
"""The wait for a killed checkpoint process of TorchTitan to exit."""


def replace_if_dead(exchange: Callable[[object], list[Any]]) -> None:
    """Make the next save start new processes if any rank has lost its own. Call on all ranks, while no save runs.

    The processes of a group's ranks form a process group, so they can only be replaced together.
    """
    executor: Any = sys.modules.get("torch.distributed.checkpoint._async_process_executor")
    process: Any = getattr(getattr(executor, "_CHECKPOINT_PROCESS", None), "_save_process", None)
    alive = exchange(process is not None and process.is_alive())
    if process is None or all(alive):
        return
    logger.warning("a process that writes this group's checkpoints has died, so new ones are started")
    process.kill()
    process.join(_CHECKPOINT_PROCESS_S)
    executor._CHECKPOINT_PROCESS = None
