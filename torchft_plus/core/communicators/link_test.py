"""The operation of a link test (rule M33): one all-reduce whose result is known."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack

import torch

from torchft_plus.core.communicators.base import Communicator, Operation
from torchft_plus.core.communicators.errors import CommunicatorError

_ELEMENTS = 1 << 18
"""1 MiB. A tiny message would not use all of NCCL's channels, and so perhaps not every NIC."""


def reduce_ones(communicator: Communicator, wait: Callable[[Operation], None]) -> None:
    """Sum a tensor of ones over all members, beside whatever the training thread is doing.

    Args:
        wait: Returns once the operation has ended, or raises CommunicatorError.

    Raises:
        RuntimeError: A ``CommunicatorError`` if the operation fails or its result is wrong; others from the device.
    """
    device: torch.device = getattr(communicator, "_device", torch.device("cpu"))
    with ExitStack() as stack:
        if device.type == "cuda":  # The trainer's stream may be waiting for another rank.
            stack.enter_context(torch.cuda.device(device))
            stack.enter_context(torch.cuda.stream(torch.cuda.Stream(device)))
        tensor = torch.ones(_ELEMENTS, dtype=torch.float32, device=device)
        operation = communicator.allreduce(tensor)
        wait(operation)
        if operation.error is not None:
            raise operation.error
        if not tensor.cpu().eq(communicator.spec.world_size).all():
            raise CommunicatorError("an all-reduce gave a wrong result")
