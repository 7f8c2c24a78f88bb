"""Keeps the stager of ``async_with_pinned_mem`` usable on a torch that closes it after each save, such as 2.11.

There, a process's second save fails with a ``KeyError``, and each save would have to pin its memory again.
"""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch.distributed.checkpoint.staging import DefaultStager, StagingOptions

from torchft_plus.core.process.patching import replaced


class ReusableStager(DefaultStager):
    """A ``DefaultStager`` that keeps its buffers until ``close``."""

    def _stage(self, state_dict: Any, **named: Any) -> Any:
        with replaced(self._state_dict_stager, close=lambda: None):
            return super()._stage(state_dict, **named)


def supply_stager(checkpointer: Any) -> None:
    """Call before a save. If torchtitan is about to create a stager that works only once, give it one of ours."""
    mode = getattr(checkpointer, "async_mode", None)
    if mode == "async_with_pinned_mem" and checkpointer.stager is None and not _torch_reuses_buffers():
        checkpointer.stager = ReusableStager(StagingOptions())  # The defaults are torchtitan's options.


@functools.cache
def _torch_reuses_buffers() -> bool:
    """Return whether a ``DefaultStager`` copies a state into the same memory for a second time."""
    stager = DefaultStager(
        StagingOptions(
            use_pinned_memory=False,
            use_shared_memory=False,
            use_async_staging=False,
            use_non_blocking_copy=False,
        )
    )
    state = {"tensor": torch.zeros(1, device="cpu")}
    try:
        first: Any = stager.stage(state)
        second: Any = stager.stage(state)
    except KeyError:
        return False
    finally:
        stager.close()
    return first["tensor"].data_ptr() == second["tensor"].data_ptr()
