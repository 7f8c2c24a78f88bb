"""The course of a reduction in which each member sums one part: an all-to-all, a computation, and an all-gather."""

from __future__ import annotations

import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import torch

from torchft_plus.core.communicators.base import Communicator, Operation
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.operation import PostedOperation
from torchft_plus.core.device.threads import become_helper

logger = logging.getLogger(__name__)

_worker = ThreadPoolExecutor(max_workers=1, thread_name_prefix="two-stage-reduction")
"""Runs the computation after each stage, in the order in which the stages end. Shut down at process exit."""


class TwoStages:
    """An ``Operation`` that computes on a helper thread between its collectives. A subclass finishes ``_operation``.

    Args:
        communicator: runs the collectives.
        name: what an error calls this operation.
        tensor: is kept alive until the operation has ended.
    """

    def __init__(self, communicator: Communicator, name: str, tensor: torch.Tensor) -> None:
        self._communicator = communicator
        self._name = name
        self._operation = PostedOperation(tensor)

    def poll(self) -> bool:
        """Return whether the operation has ended. Never blocks."""
        return self._operation.poll()

    @property
    def error(self) -> CommunicatorError | None:
        """The failure, or None while the operation runs and after success."""
        return self._operation.error

    def add_done_callback(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, on any thread, when the operation ends; immediately if it has already ended."""
        self._operation.add_done_callback(callback)

    def _next(self, ended: Operation, stage: Callable[[], None]) -> None:
        """Hand ``stage`` to the worker. A collective ends on a thread of its library, which must not compute."""
        if ended.error is not None:
            self._operation.finish(ended.error)
            return
        try:
            _worker.submit(self._compute, stage)
        except RuntimeError as error:  # the process is exiting
            self._fail(error)

    def _compute(self, stage: Callable[[], None]) -> None:
        try:
            become_helper("codec")  # Work on that stream depends on nothing that could hang.
            with torch.no_grad():
                stage()
        except Exception as error:
            # For example, out of memory. Abort, because the peers are waiting for this member.
            logger.exception("%s failed", self._name)
            self._fail(error)

    def _fail(self, error: Exception) -> None:
        failure = CommunicatorError(f"{self._name} failed: {error}")
        self._communicator.abort(str(failure))
        self._operation.finish(failure)
