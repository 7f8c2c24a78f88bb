"""Makes the ``main_process_first`` blocks of transformers and Accelerate cover all groups."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Generator
from typing import Any

_BLOCKS = {
    "transformers.training_args": ("TrainingArguments", ("main_process_first",)),
    "accelerate.state": ("PartialState", ("main_process_first", "local_main_process_first")),
}
"""The blocks for one host are included, because groups may share a host."""


def patch(module: Any) -> None:
    """Patch one of the modules in ``_BLOCKS``."""
    name, methods = _BLOCKS[module.__name__]
    owner = getattr(module, name)
    for method in methods:
        setattr(owner, method, _for_whole_job(getattr(owner, method)))


def _for_whole_job(within_group: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(within_group)
    @contextlib.contextmanager
    def block(*args: Any, **kwargs: Any) -> Generator[None]:
        from torchft_plus.core.manager.job.peers.startup_barriers import (
            STARTUP_BARRIERS,  # Most processes that import the module never need it.
        )

        with STARTUP_BARRIERS.first_group_first(), within_group(*args, **kwargs):
            yield

    return block
