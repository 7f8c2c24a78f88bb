"""A communicator whose operations end when the test releases them, on another thread."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

import torch
from torch._C._distributed_c10d import HashStore

from torchft_plus.core.communicators.base import CommunicatorSpec
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.operation import PostedOperation, ended


class HeldCommunicator:
    """A communicator of ``world_size``; ``others`` says what the other members add to each tensor."""

    shares_queues = False

    def __init__(
        self, world_size: int = 2, others: Callable[[torch.Tensor, Any], None] | None = None
    ) -> None:
        self.spec = CommunicatorSpec(HashStore(), 0, world_size, 1, 1000)
        self.error: CommunicatorError | None = None
        self.started: list[tuple[torch.Tensor, PostedOperation]] = []
        self._ops: list[Any] = []
        self._others = others

    def allreduce(self, tensor: torch.Tensor, op: Any = None) -> PostedOperation:
        if self.error is not None:
            return ended(self.error)
        operation = PostedOperation(tensor)
        self._ops.append(op)
        self.started.append((tensor, operation))  # This comes last, because tests wait for it.
        return operation

    def end(self, error: CommunicatorError | None = None, first: int = 0, last: int | None = None) -> None:
        """Finish the operations ``first`` to ``last``, successfully or not."""
        self.error = error

        def run() -> None:
            for (tensor, operation), op in list(zip(self.started, self._ops, strict=True))[first:last]:
                if error is None and self._others is not None and not operation.poll():
                    self._others(tensor, op)
                operation.finish(error)

        thread = threading.Thread(target=run)
        thread.start()
        thread.join(10)

    def forget(self) -> None:
        """Reset the count."""
        self.started.clear()
        self._ops.clear()

    def process_group(self) -> Any:
        raise AssertionError("nobody asks a held communicator for it")

    def abort(self, reason: str) -> None: ...

    def retire(self) -> None: ...
