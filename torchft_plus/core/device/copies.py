"""Copies between the host and a GPU for which the host does not wait.

torch's plain ``to`` and ``item`` wait for all queued kernels, and the GPU then idles until the host has queued new ones.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch.overrides import TorchFunctionMode

from torchft_plus.core.device.runtime import has_passed
from torchft_plus.core.device.threads import record_event


def _is_plain(tensor: torch.Tensor) -> bool:
    return type(tensor) is torch.Tensor and tensor.layout == torch.strided and not tensor.requires_grad


def to_device(tensor: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Return ``tensor.to(device)``. A tensor that is already pinned must not be changed afterwards."""
    if not (device.type == "cuda" and tensor.is_cpu and _is_plain(tensor)):
        return tensor.to(device)
    if not tensor.is_pinned():
        # ``Tensor.pin_memory`` refuses an expanded tensor.
        tensor = torch.empty_like(tensor, pin_memory=True).copy_(tensor)
    return tensor.to(device, non_blocking=True)


class QueuedCopies(TorchFunctionMode):
    """Within the block, ``tensor.to(device)`` on this thread is ``to_device``. Each call of torch costs a Python call."""

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: dict[str, Any] | None = None,
    ) -> Any:
        if func is torch.Tensor.to and not kwargs and len(args) == 2 and isinstance(args[1], torch.device):
            return to_device(args[0], args[1])
        return func(*args, **(kwargs or {}))


class HostCopy:
    """The value that ``tensor`` has at this point of the current stream. Reading it after a later wait costs no further one."""

    def __init__(self, tensor: torch.Tensor) -> None:
        tensor = tensor.detach()
        is_queued = tensor.is_cuda and _is_plain(tensor)
        self._copy = tensor.to("cpu", non_blocking=True) if is_queued else tensor.clone()
        self._arrival = record_event(tensor.device) if is_queued else None

    def read(self) -> torch.Tensor:
        """Return the value. That of a plain tensor is on the host."""
        if self._arrival is not None and not has_passed(self._arrival):
            self._arrival.synchronize()
        return self._copy
