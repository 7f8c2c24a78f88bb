"""torch ``Work`` handles, with ``wait`` and ``get_future``, for operations of a communicator or a Manager."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any, Protocol

import torch
from torch.distributed import ReduceOp, Work

from torchft_plus.core.communicators.base import Operation
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.device.threads import new_future, run_callbacks, wait_for_stream

logger = logging.getLogger(__name__)


def reduce_op(options: Any) -> ReduceOp.RedOpType:
    """Return the plain reduction type of ``options``, which is a torch options object, a ReduceOp or one of its members."""
    op: Any = getattr(options, "reduceOp", options)
    return getattr(op, "op", op)


def as_sum(
    options: Any, results: Sequence[torch.Tensor], members: int
) -> tuple[ReduceOp.RedOpType, Callable[[], None] | None]:
    """Return the reduction to run and the ``finish`` callback of its work. An average runs as a sum and is divided afterwards."""

    def divide() -> None:
        for result in results:
            result.detach().div_(members, rounding_mode=None if result.is_floating_point() else "trunc")
            wait_for_stream(result.device)

    op = reduce_op(options)
    return (ReduceOp.SUM, divide) if op == ReduceOp.AVG else (op, None)


class OperationWork(Work):
    """One torch handle for several operations of a communicator. Like torch's own handles, ``wait`` raises on failure.

    Args:
        operations: The started operations.
        tensors: The value of the future.
        finish: Called once if all operations succeed, before any waiter is woken.
    """

    def __init__(
        self,
        operations: Sequence[Operation],
        tensors: Sequence[torch.Tensor],
        finish: Callable[[], None] | None = None,
    ) -> None:
        super().__init__()
        self._operations = tuple(operations)
        self._tensors = list(tensors)
        self._finish = finish
        self._failure: CommunicatorError | None = None
        self._remaining = len(self._operations)
        self._lock = threading.Lock()
        self._future: Any = None
        self._done = threading.Event()
        for operation in self._operations:
            operation.add_done_callback(self._one_ended)
        if not self._operations:
            self._end()

    def _one_ended(self) -> None:
        with self._lock:
            self._remaining -= 1
            last = self._remaining == 0
        if last:
            self._end()

    def _end(self) -> None:
        if self.exception() is None and self._finish is not None:
            try:
                self._finish()
            except Exception as error:  # noqa: BLE001 - No deadline covers this step, so ``wait`` would never return.
                self._failure = CommunicatorError(f"the result could not be completed: {error}")
        with self._lock:
            self._done.set()
            wanted = self._future is not None
        if wanted:
            run_callbacks(self._complete)

    def _complete(self) -> None:
        if (error := self.exception()) is None:
            self._future.set_result(self._tensors)
        else:
            self._future.set_exception(error)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Block until all operations have ended.

        Raises:
            CommunicatorError: An operation failed, or ``timeout`` passed. With None or zero, the communicator's timeout applies.
        """
        seconds = timeout.total_seconds() if timeout else None
        if not self._done.wait(seconds):
            raise CommunicatorError(f"the operation did not end within {seconds} s")
        error = self.exception()
        if error is not None:
            raise error
        return True

    def is_completed(self) -> bool:
        """Return True once all operations have ended, successfully or not."""
        return self._done.is_set()

    def is_success(self) -> bool:
        """Return True once all operations have succeeded."""
        return self._done.is_set() and self.exception() is None

    def exception(self) -> CommunicatorError | None:
        """Return the first failure, or None."""
        return next(
            (operation.error for operation in self._operations if operation.error is not None), self._failure
        )

    def result(self) -> list[torch.Tensor]:
        """Return the result tensors."""
        return self._tensors

    def get_future(self) -> Any:
        """Return a future that holds the tensors, or the failure."""
        with self._lock:
            due = self._future is None and self._done.is_set()
            self._future = self._future or new_future()
        if due:
            self._complete()
        return self._future


class TorchWork(Work):
    """Adds a future to a torch handle, because some of gloo's handles have none.

    Args:
        inner: The torch handle.
        tensors: The value of the future.
    """

    def __init__(self, inner: Any, tensors: Sequence[Any]) -> None:
        super().__init__()
        self._inner = inner
        self._tensors = list(tensors)
        self._lock = threading.Lock()
        self._future: Any = None

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait for the inner handle."""
        return bool(self._inner.wait(timeout) if timeout else self._inner.wait())

    def is_completed(self) -> bool:
        """Return True once the inner handle has completed."""
        return bool(self._inner.is_completed())

    def result(self) -> list[Any]:
        """Return the result tensors."""
        return self._tensors

    def get_future(self) -> Any:
        """Return a future of the tensors. The first call starts a thread that waits for the inner handle."""
        with self._lock:
            if self._future is not None:
                return self._future
            self._future = torch.futures.Future()
        threading.Thread(target=self._complete, name="work-future", daemon=True).start()
        return self._future

    def _complete(self) -> None:
        try:
            self._inner.wait()
        except Exception as error:  # noqa: BLE001 - passed to the future
            self._future.set_exception(error)
        else:
            self._future.set_result(self._tensors)


class FinishedWork(Work):
    """A handle for an operation that has already ended.

    Args:
        tensors: The value of the future.
        error: The failure, if the operation failed.
    """

    def __init__(self, tensors: Sequence[Any], error: Exception | None = None) -> None:
        super().__init__()
        self._tensors = list(tensors)
        self._failure = error
        self._future: Any = torch.futures.Future()
        if error is None:
            self._future.set_result(self._tensors)
        else:
            self._future.set_exception(error)

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Return True immediately, or raise the failure."""
        del timeout
        if self._failure is not None:
            raise self._failure
        return True

    def is_completed(self) -> bool:
        """Return True."""
        return True

    def get_future(self) -> Any:
        """Return the completed future."""
        return self._future


class InnerWork(Protocol):
    """The handle that a Manager's allreduce returns."""

    def wait(self, timeout: Any = None) -> Any: ...

    def get_future(self) -> Any: ...


class SwallowingWork(Work):
    """A handle that never raises. It passes the first failure to ``report``, and the commit vote decides the step.

    Args:
        inner: The running reductions. Empty if the reduction could not be started.
        tensors: The value of the future, whether or not they were reduced.
        report: Called with the first failure.
    """

    def __init__(
        self,
        inner: Sequence[InnerWork],
        tensors: Sequence[torch.Tensor],
        report: Callable[[Exception], None],
    ) -> None:
        super().__init__()
        self._inner = tuple(inner)
        self._tensors = list(tensors)
        self._report = report
        self._lock = threading.Lock()
        self._future: Any = None
        self._succeeded: list[Any] = []
        self._remaining = 0
        self._reported = False

    def wait(self, timeout: timedelta | None = None) -> bool:
        """Wait for all reductions, up to the Manager's timeout. Never raises."""
        for work in self._inner:
            try:
                if timeout:
                    work.wait(timeout)
                else:
                    work.wait()
            except Exception as error:  # noqa: BLE001 - the commit vote handles every kind of failure
                self._report_once(error)
        return True

    def get_future(self) -> Any:
        """Return a future that completes with the tensors when the reductions end, even if they fail."""
        with self._lock:
            if self._future is not None:
                return self._future
            self._future = new_future()
            self._remaining = len(self._inner)
        if not self._inner:
            self._future.set_result(self._tensors)
        for work in self._inner:
            try:
                work.get_future().add_done_callback(self._one_ended)
            except Exception as error:  # noqa: BLE001 - as in wait
                self._report_once(error)
                self._count_down()
        return self._future

    def is_completed(self) -> bool:
        """Return True once the future has completed."""
        return bool(self.get_future().done())

    def is_success(self) -> bool:
        """Return True once completed, even after a failure. Only the commit vote gives the real outcome."""
        return self.is_completed()

    def result(self) -> list[torch.Tensor]:
        """Return the result tensors."""
        return self._tensors

    def _one_ended(self, future: Any) -> None:
        try:
            future.value()
            self._succeeded.append(future)
        except Exception as error:  # noqa: BLE001 - as in wait
            self._report_once(error)
        self._count_down()

    def _count_down(self) -> None:
        with self._lock:
            self._remaining -= 1
            last = self._remaining == 0
        if last and self._future is not None:
            for future in self._succeeded:
                future.wait()  # Does not block. It makes this stream wait for the one that wrote the result.
            self._future.set_result(self._tensors)

    def _report_once(self, error: Exception) -> None:
        with self._lock:
            first = not self._reported
            self._reported = True
        if first:
            logger.warning(
                "an allreduce failed; should_commit will decide whether the step commits: %s", error
            )
            self._report(error)
