"""Notices when a script sends activations or weights to other ranks, as pipelines and hand-sharded layers do."""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any

import torch

from torchft_plus.core.reduce.backward import current_task
from torchft_plus.scripting.watch.collective_calls import COLLECTIVE_CALLS, tensors_in

_MOVES_DATA = ("send", "recv", "alltoall")
_KNOWN_LAYOUTS = (
    "torch.distributed.fsdp",
    "torch.distributed.optim",
    "torch.distributed.checkpoint",
    "torch.nn.parallel",
    "torch.nn.modules._functions",
    "torchft_plus.core.communicators",
)
"""Communication inside these modules is no evidence about the layout of plain parameters."""
_DTENSOR = "torch.distributed.tensor"
MAX_METRICS = 64
"""A vector of at most this many numbers without a graph is treated as losses and counts."""


class ExchangeWatch:
    """Watches for exchanges between ranks, from its construction until ``stop``.

    Args:
        before: called before each exchange starts, on its thread.
        count_dtensors: redistributing a DTensor counts as an exchange too.
    """

    def __init__(self, before: Callable[[], None], count_dtensors: bool) -> None:
        self.first = ""
        """The operator of the first exchange, or "" while there was none."""
        self._before = before
        self._ignored = _KNOWN_LAYOUTS if count_dtensors else (*_KNOWN_LAYOUTS, _DTENSOR)
        COLLECTIVE_CALLS.add(self._called)

    def stop(self) -> None:
        """End the watch. Idempotent."""
        COLLECTIVE_CALLS.remove(self._called)

    def _called(self, name: str, arguments: tuple[Any, ...]) -> None:
        if _is_exchange(name, arguments, self._ignored):
            self.first = self.first or name
            self._before()


def _is_exchange(name: str, arguments: tuple[Any, ...], ignored: tuple[str, ...]) -> bool:
    if current_task() != -1:
        return False  # Scripts average gradients in the backward. A split model has already exchanged in the forward.
    frame: FrameType | None = sys._getframe()  # pyright: ignore[reportPrivateUsage]
    # Stop at the script's innermost frame: the forward of torch's DDP is further out while the script's layers run.
    while frame is not None and _calls_through(frame, ("torch.", "torchft_plus.")):
        if _calls_through(frame, ignored):
            return False
        frame = frame.f_back
    tensors = tensors_in(arguments)
    if name.startswith("scatter") and not any(tensor.requires_grad for tensor in tensors):
        return False  # One rank scatters the batch.
    return name.startswith(_MOVES_DATA) or any(map(_is_activation, tensors))


def _calls_through(frame: FrameType, modules: tuple[str, ...]) -> bool:
    return str(frame.f_globals.get("__name__")).startswith(modules)


def _is_activation(tensor: torch.Tensor) -> bool:
    if not tensor.is_floating_point() or tensor.numel() <= 1:
        return False
    return tensor.requires_grad or tensor.dim() > 1 or tensor.numel() > MAX_METRICS
