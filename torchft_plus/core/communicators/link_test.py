"""The operation of a link test (rule M33): one all-reduce whose result is known."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch

from torchft_plus.core.communicators.base import Communicator, Operation, device_of
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.device.runtime import is_rocm, runtime
from torchft_plus.core.device.threads import side_stream

_ELEMENTS = 1 << 18
"""1 MiB. A tiny message would not use all of NCCL's channels, and so perhaps not every NIC."""


def reduce_ones(communicator: Communicator, wait: Callable[[Operation], None]) -> None:
    """Sum a tensor of ones over all members, beside whatever the training thread is doing. Call it on a thread of its own.

    Args:
        wait: Returns once the operation has ended, or raises CommunicatorError.

    Raises:
        RuntimeError: A ``CommunicatorError`` if the operation fails or its result is wrong; others from the device.
    """
    device = device_of(communicator)
    with _own_stream(device):
        tensor = torch.ones(_ELEMENTS, dtype=torch.float32, device=device)
        operation = communicator.allreduce(tensor)
        wait(operation)
        if operation.error is not None:
            raise operation.error
        if not tensor.cpu().eq(communicator.spec.world_size).all():
            raise CommunicatorError("an all-reduce gave a wrong result")


def _own_stream(device: torch.device) -> AbstractContextManager[Any]:
    """Bind this thread to a GPU, and return a context in which it uses a stream that the trainer's work cannot hold up.

    The trainer's streams may be waiting for a rank that waits for the next quorum. On AMD, streams of one priority share
    hardware queues, and torch never uses the low one.
    """
    if device.type != "cuda":
        return nullcontext()
    runtime().enter_thread(device.index)
    return torch.cuda.stream(side_stream(device, "link test", "low" if is_rocm() else "normal"))
