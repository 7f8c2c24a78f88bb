"""One recorded reduction: its saved input, its posted operation, and which result the caller has seen."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import timedelta
from functools import partial
from typing import Any, Protocol

import torch
from torch.distributed import ReduceOp, Work

from torchft_plus.core.communicators.base import Communicator, Operation
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.operation import ended
from torchft_plus.core.device.threads import run_callbacks
from torchft_plus.core.reduce.codec import Codec
from torchft_plus.core.reduce.compressed import CompressedReduction
from torchft_plus.core.reduce.local_tensors import local_part
from torchft_plus.core.reduce.scale import contribution_factor
from torchft_plus.core.reduce.streams import Streams

PATIENCE_S = 0.1
"""A wait longer than this, in seconds, is reported to the repeater."""

_EXACT_COUNTS = {torch.bfloat16: 256, torch.float16: 2048}
_NO_OPERATION = ended(
    CommunicatorError("there is no communicator yet: the operation will start once the quorum is ready")
)


class WorkOwner(Protocol):
    """What a work needs from the ``RecordedOperations`` that owns it. Callable on any thread; never blocks."""

    def demand(self, now: bool = True) -> None:
        """Post whatever can be posted, because a caller wants a result.

        Raises:
            RuntimeError: the result is wanted ``now``, but cannot arrive until the caller has run the backward.
        """
        ...

    def waiting(self) -> AbstractContextManager[None]:
        """Count the caller as waiting for a result within the block."""
        ...

    def count_wait(self) -> None:
        """Report that a result has arrived for which the caller polls or holds a future."""
        ...

    def failed(self) -> None:
        """Report a failed operation, so that it is posted again if possible."""
        ...

    def expect_long_wait(self) -> None:
        """Report that a caller may wait for a long time."""
        ...


class RecordedWork(Work):
    """The torch ``Work`` handle of one recorded reduction.

    A broken communicator never causes an exception: the vote decides the step. A result that the caller has seen (was
    *shown*) is final, or else no group commits the step. To that end a failed operation is retried under the next
    quorum before ``wait`` returns. If this step yields no result, e.g. because this group has fallen behind, the tensor
    keeps its input.
    """

    def __init__(
        self,
        tensor: torch.Tensor,
        op: ReduceOp.RedOpType,
        contributes: bool,
        owner: WorkOwner,
        streams: Streams,
        codec: Codec | None = None,
    ) -> None:
        super().__init__()
        self._codec = codec
        self._owner = owner
        self._streams = streams
        self._tensor = tensor
        self._local = local_part(tensor.detach())
        self._op = op
        self._averages = op == ReduceOp.AVG
        self._saved = self._local.clone(memory_format=torch.contiguous_format)
        self._saved_mark = streams.mark()
        """Marks the copy of the input. Posting, on any thread, is ordered after it."""
        self._contributes = contributes
        self._lock = threading.Lock()
        self._staging: torch.Tensor | None = None
        self._world_size = 1
        """Size of the communicator of the last posting."""
        self._operation: Operation = _NO_OPERATION
        self._watched: Operation = _NO_OPERATION
        self._written_from: torch.Tensor | None = None
        """The staging whose result was written into the tensor."""
        self._written_mark: Any = None
        self._staged_mark: Any = None
        self._shown = False
        """``wait`` has returned, with whatever outcome, or the future was completed."""
        self._superseded = False
        """Whether it was posted again after being shown. Stays set even if the caller waits again and gets the new result."""
        self._closed = False
        """Whether the work is settled, or will get no further result in this step."""
        self._settled = threading.Event()
        """Set while there is a result, and once the work is closed."""
        self._future: Any = None
        self._completed = False
        self._polled = False
        """Whether the caller's last poll found the work unfinished."""

    # --- for the caller ----------------------------------------------------------------------------------------------

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until the tensor holds the result, across as many quorums as needed, and return whether it does.

        As with torch's works, the caller's current stream is ordered after the result.

        Args:
            timeout: maximum time to wait. With None or zero, only the step's deadlines apply. On a timeout, the result
                is False and the tensor keeps its input. Unless the script waits for this work again, its step is then
                refused, because other groups may have continued with the result.

        Raises:
            RuntimeError: the reduction is ordered after gradients that this step has not computed yet.
        """
        end = time.monotonic() + timeout.total_seconds() if timeout else None
        with self._owner.waiting():
            while True:
                left = PATIENCE_S if end is None else end - time.monotonic()
                self._settled.wait(max(0.0, min(PATIENCE_S, left)))
                found = self.try_wait(late=end is not None and time.monotonic() >= end)
                if found is not None:
                    return found
                self._owner.expect_long_wait()

    def try_wait(self, late: bool = False) -> bool | None:
        """Return what ``wait`` would return now and mark it as shown, or None if ``wait`` would block. Never blocks.

        Args:
            late: whether the wait has timed out.
        """
        with self._lock:
            if not late and not self._is_over():
                return None
            self._shown = True
            return self._write()

    def is_done(self) -> bool:
        """Return True once the tensor holds the result, or none will come in this step. Never blocks.

        Raises:
            RuntimeError: as ``wait``.
        """
        self._owner.demand()
        found = self.try_wait()
        self._polled = found is None
        if found is None:
            self._owner.expect_long_wait()
        return found is not None

    def is_completed(self) -> bool:
        """torch's name for ``is_done``."""
        return self.is_done()

    def is_success(self) -> bool:
        """Return whether the tensor holds the result.

        The name is torch's. A result that has arrived is written to the tensor by this call and counts as seen by the
        script, because a caller that gets True may read it.
        """
        with self._lock:
            if not self._has_result():
                return False
            self._shown = True
            return self._write()

    def exception(self) -> CommunicatorError | None:
        """Return the error that prevents a result in this step, or None if a result exists or may still arrive."""
        with self._lock:
            return None if self._has_result() or not self._closed else self._operation.error

    def result(self) -> list[torch.Tensor]:
        """Return the tensor in a list, as torch does."""
        return [self._tensor]

    def get_future(self) -> Any:
        """Return a future that completes once the tensor holds the result or is known to keep its input. It never fails."""
        with self._lock:
            if self._future is not None:
                return self._future
            cuda = self._local.device.type == "cuda"
            self._future = (
                torch.futures.Future(devices=[self._local.device]) if cuda else torch.futures.Future()
            )
        self._owner.demand(now=False)
        self.complete()
        if not self._completed:
            self._owner.expect_long_wait()
        return self._future

    # --- for RecordedOperations --------------------------------------------------------------------------------------

    @property
    def device(self) -> torch.device:
        """The tensor's device."""
        return self._local.device

    @property
    def input_mark(self) -> Any:
        """Mark of the caller's stream at the time that the input was saved."""
        return self._saved_mark

    @property
    def operation(self) -> Operation:
        """The operation of the last posting."""
        return self._operation

    @property
    def is_awaited(self) -> bool:
        """Whether the caller holds a future or is polling, and the work has not ended."""
        with self._lock:
            return (self._polled or self._future is not None) and not self._is_over()

    def has_ended_well(self) -> bool:
        """Return whether the last posting has a result."""
        with self._lock:
            return self._has_result()

    def set_contributes(self, contributes: bool) -> None:
        """Choose whether the next posting carries the input or the neutral element."""
        self._contributes = contributes

    def post(self, communicator: Communicator) -> None:
        """Post the saved input on ``communicator``, in fresh staging. Call ``watch`` next, with no lock held."""
        staging: torch.Tensor | None = None
        if communicator.error is not None:
            operation: Operation = ended(communicator.error)
        else:
            with self._streams.packing([self._saved_mark]):
                staging, operation = self._start(communicator)
                self._streams.keep(self._saved)
                if (
                    communicator.spec.world_size == 1
                ):  # A lone replica's operation ends before the device has filled the staging.
                    self._staged_mark = self._streams.mark()
        with self._lock:
            self._superseded = self._superseded or self._shown
            self._staging = staging
            self._operation = operation
            self._world_size = communicator.spec.world_size
            if not self._closed:
                self._settled.clear()

    def watch(self) -> None:
        """Register a callback, once, for the end of the last posting. If it has ended, futures and user callbacks run here."""
        with self._lock:
            operation = self._operation
            if self._watched is operation:
                return
            self._watched = operation
        operation.add_done_callback(partial(self._ended, operation))

    def replaces_shown(self) -> bool:
        """Return whether the caller has seen anything other than the result of the last posting."""
        with self._lock:
            return self._superseded or (self._shown and self._written_from is not self._staging)

    def close(self) -> None:
        """Release the waiters with whatever result there is. Call ``complete`` next, with no lock held."""
        with self._lock:
            self._closed = True
            self._settled.set()

    def settle(self) -> None:
        """At the commit, write the result into the tensor unless it is already there, and ``close`` the work."""
        with self._lock:
            self._write()
        self.close()

    def complete(self) -> None:
        """Complete the future if the work has ended."""
        with self._lock:
            future = self._future
            if future is None or self._completed or not self._is_over():
                return
            self._completed = self._shown = True
            self._write()
        future.set_result([self._tensor])

    # --- internals ---------------------------------------------------------------------------------------------------

    def _start(self, communicator: Communicator) -> tuple[torch.Tensor, Operation]:
        world_size = communicator.spec.world_size
        average = self._averages
        factor = contribution_factor(1.0, world_size, 0) if average else 1.0
        if self._codec is not None and world_size > 1:
            staging = _stage_exactly(self._saved, average, self._contributes, factor)
            operation: Operation = CompressedReduction(
                communicator, self._codec, staging.view(-1), int(average), last=True
            )
        else:
            if average:
                staging = _stage_average(self._saved, self._contributes, world_size, factor)
            elif self._contributes:
                staging = self._saved.clone()
            else:
                staging = torch.full_like(self._saved, NEUTRAL[self._op](self._saved.dtype))
            operation = communicator.allreduce(staging, ReduceOp.SUM if average else self._op)
        return staging, operation

    def _has_result(self) -> bool:
        return self._staging is not None and self._operation.poll() and self._operation.error is None

    def _is_over(self) -> bool:
        return self._closed or self._has_result()

    def _write(self) -> bool:
        """Copy the result of the last posting into the tensor, once; False if there is none."""
        staging = self._staging
        if staging is None or not self._has_result():
            return False
        if self._written_from is not staging:
            if self._world_size == 1:
                self._streams.follow(self._staged_mark)
            self._streams.keep(staging)
            if self._averages:
                _write_average(self._local, staging, self._saved.stride(), self._world_size)
            else:
                self._local.copy_(staging)
            mark = self._streams.mark()
            self._written_from = staging
            self._written_mark = mark
        else:
            self._streams.follow(
                self._written_mark
            )  # a future's callback may have written it in another stream
        return True

    def _ended(self, operation: Operation) -> None:
        """Handle the end of ``operation``, on the thread that ended it. Earlier postings are ignored."""
        with self._lock:
            if operation is not self._operation:
                return
            failed = operation.error is not None
            future = self._future
            if not failed:
                self._settled.set()  # the waiter now needs the GIL, so do no more work for it on this thread
        if failed:
            self._owner.failed()
        elif future is not None or self._polled:
            self._owner.count_wait()
            if future is not None:
                run_callbacks(self.complete)


NEUTRAL: dict[ReduceOp.RedOpType, Callable[[torch.dtype], float | int]] = {
    ReduceOp.SUM: lambda dtype: 0,
    ReduceOp.AVG: lambda dtype: 0,
    ReduceOp.PRODUCT: lambda dtype: 1,
    ReduceOp.MAX: lambda dtype: float("-inf") if dtype.is_floating_point else torch.iinfo(dtype).min,
    ReduceOp.MIN: lambda dtype: float("inf") if dtype.is_floating_point else torch.iinfo(dtype).max,
    ReduceOp.BAND: lambda dtype: -1 if torch.iinfo(dtype).min < 0 else torch.iinfo(dtype).max,
    ReduceOp.BOR: lambda dtype: 0,
    ReduceOp.BXOR: lambda dtype: 0,
}
"""The neutral element of each operation, which a joiner contributes."""


def _stage_average(saved: torch.Tensor, contributes: bool, world_size: int, factor: float) -> torch.Tensor:
    """Return the scaled input followed by a count of one contributor, or zeros.

    The count is reduced in the same dtype, and must be exact. bfloat16 counts exactly to 256; above that, float32 is
    used.
    """
    elements = saved.numel()
    dtype = saved.dtype
    if world_size > _EXACT_COUNTS.get(dtype, world_size):
        saved = saved.float()
    if not contributes:
        return saved.new_zeros(elements + 1)
    staging = saved.new_ones(elements + 1)
    torch.mul(saved, factor, out=staging.as_strided(saved.shape, saved.stride()))
    return staging


def _stage_exactly(saved: torch.Tensor, average: bool, contributes: bool, factor: float) -> torch.Tensor:
    """Return float32 staging for a codec: the input, or zeros. For an average, scale it and append a contributor count."""
    staging = torch.zeros(saved.numel() + average, dtype=torch.float32, device=saved.device)
    if contributes:
        torch.mul(saved.view(-1).to(torch.float32), factor, out=staging[: saved.numel()])
        staging[saved.numel() :].fill_(1)
    return staging if average else staging.view(saved.shape)


def _write_average(
    target: torch.Tensor, staging: torch.Tensor, strides: tuple[int, ...], world_size: int
) -> None:
    """Unscale the sum, and divide it by the number of contributors. With no contributors the sum is already zero.

    ``strides`` are those of a contiguous tensor of the target's shape.
    """
    factor = contribution_factor(1.0, world_size, 0)
    total = staging.as_strided(target.shape, strides)
    if staging.is_cpu and type(target) is torch.Tensor and target.dtype == staging.dtype:
        torch.div(total, max(1.0, staging[-1].item()) * factor, out=target)
    else:  # Reading the count would wait for a device.
        target.copy_(total / (staging[-1].clamp(min=1) * factor))
