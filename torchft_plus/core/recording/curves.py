"""Keeps the stock job of a rehearsal out of TensorBoard, where its steps would be a second run beside the real one."""

from __future__ import annotations

from typing import Any

from torchft_plus.core.recording.recorder import RECORDER, skip


class _NoEventFile:
    """Stands in for TensorBoard's ``EventFileWriter``, which creates the run's folder and file."""

    add_event = flush = close = reopen = skip

    def __init__(self, logdir: str, *_: Any, **__: Any) -> None:
        self._logdir = logdir

    def get_logdir(self) -> str:
        return self._logdir


def patch(module: Any) -> None:
    """Patch the module of torch's or tensorboardX's ``SummaryWriter``, which has just been imported."""
    if RECORDER.is_rehearsed_stock_job:
        module.EventFileWriter = _NoEventFile
