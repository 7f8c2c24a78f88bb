"""The operation handle that all backends return, and the argument checks that they share."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable

import torch
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.process.settings_error import SettingsError

logger = logging.getLogger(__name__)

_SUPPORTED: tuple[ReduceOp.RedOpType, ...] = (
    ReduceOp.SUM,
    ReduceOp.PRODUCT,
    ReduceOp.MIN,
    ReduceOp.MAX,
    ReduceOp.BAND,
    ReduceOp.BOR,
    ReduceOp.BXOR,
)


REDUCIBLE_DTYPES = frozenset(
    {
        torch.float16,
        torch.bfloat16,
        torch.float32,
        torch.float64,
        torch.uint8,
        torch.int8,
        torch.int32,
        torch.int64,
    }
)
"""The dtypes that every backend can reduce."""


class PostedOperation:
    """An ``Operation`` that its communicator ends by calling ``finish``. Thread-safe.

    It keeps its tensors alive until it has ended.
    """

    def __init__(self, *tensors: torch.Tensor) -> None:
        self._lock = threading.Lock()
        self._tensors = tensors
        self._ended = False
        self._error: CommunicatorError | None = None
        self._callbacks: list[Callable[[], None]] = []

    def poll(self) -> bool:
        """Return True if the operation has ended. Never blocks."""
        return self._ended

    @property
    def error(self) -> CommunicatorError | None:
        """The failure, or None if the operation is running or has succeeded."""
        return self._error

    def add_done_callback(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, on the thread that ends the operation, or immediately if it has already ended."""
        with self._lock:
            if not self._ended:
                self._callbacks.append(callback)
                return
        callback()

    def finish(self, error: CommunicatorError | None = None) -> bool:
        """End the operation, as failed if ``error`` is given. Only the first call has an effect, and it returns True."""
        with self._lock:
            if self._ended:
                return False
            self._error = error
            self._ended = True
            self._tensors = ()
            callbacks = self._callbacks
            self._callbacks = []
        for callback in callbacks:
            try:
                callback()
            except Exception:  # One failing callback must not suppress the others.
                logger.exception("the done callback of a collective raised an exception")
        return True


def ended(error: CommunicatorError | None = None) -> PostedOperation:
    """Return an operation that has already ended, as failed if ``error`` is given."""
    operation = PostedOperation()
    operation.finish(error)
    return operation


def check_arguments(tensor: torch.Tensor, op: ReduceOp.RedOpType, backend: str, device_type: str) -> None:
    """Reject allreduce arguments that some backend mishandles, which would look like a communicator failure.

    Raises:
        ValueError: ``tensor`` is on another device, is not contiguous, or has a dtype that cannot be reduced.
        ValueError: ``op`` is an average (pytorch issue 162338) or a pre-multiplied sum (which gloo lacks).
    """
    if op not in _SUPPORTED:
        raise ValueError(
            f"op is {op}, which a {backend} communicator does not reduce: "
            "use ReduceOp.SUM and divide by the number of contributors"
        )
    if tensor.dtype not in REDUCIBLE_DTYPES and tensor.dtype != torch.bool:
        raise ValueError(
            f"the tensor is {tensor.dtype}, which {backend} does not reduce: cast it to another dtype"
        )
    if tensor.device.type != device_type:
        raise SettingsError(  # It would recur after every restart.
            f"the tensor is on {tensor.device}, but {backend} reduces {device_type} tensors: move it to that device,"
            " or choose another backend with the Manager's pg or fault_tolerance.process_group"
        )
    if not tensor.is_contiguous():
        raise ValueError(
            f"the tensor of shape {tuple(tensor.shape)} is not contiguous: reduce a contiguous copy"
        )


def check_exchange(
    larger: torch.Tensor, smaller: torch.Tensor, ratio: int, world_size: int, device_type: str
) -> None:
    """Reject tensors that cannot be split into one equal part per member.

    Args:
        larger, smaller: The output and the input. ``larger`` has ``ratio`` times as many elements.
        world_size: The number of members.

    Raises:
        ValueError: The tensors are not flat and contiguous, differ in dtype, are not on ``device_type``, or have wrong lengths.
    """
    for tensor in (larger, smaller):
        if tensor.dim() != 1 or not tensor.is_contiguous() or tensor.device.type != device_type:
            raise ValueError(
                f"a tensor of shape {tuple(tensor.shape)} on {tensor.device} cannot be exchanged: "
                f"pass flat, contiguous tensors on {device_type}"
            )
    if larger.dtype != smaller.dtype or larger.numel() != ratio * smaller.numel():
        raise ValueError(
            f"{larger.numel()} x {larger.dtype} and {smaller.numel()} x {smaller.dtype} do not fit: "
            f"one must hold {ratio} times the elements of the other"
        )
    if larger.numel() % world_size:
        raise ValueError(
            f"{larger.numel()} elements are not {world_size} equal parts: pad them to a multiple of {world_size}"
        )
