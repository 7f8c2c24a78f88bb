"""The group of ranks on which a check runs its collectives."""

from __future__ import annotations

from datetime import timedelta

import torch
import torch.distributed as dist

from torchft_plus.core.communicators.backends import backend
from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec
from torchft_plus.core.communicators.works import OperationWork


class Group:
    """Builds one communicator after another on one backend, as a Manager does for its quorums.

    Args:
        backend_name: A key of ``BACKENDS``.
        port: The port of the store on this machine at which the ranks meet.
        timeout_s: The limit for a build and for each operation. A change applies from the next build on.

    Raises:
        RuntimeError: The backend is not available in this build of torch or on this machine.
    """

    def __init__(self, backend_name: str, port: int, timeout_s: float) -> None:
        self.timeout_s = timeout_s
        self._backend = backend(backend_name)
        self._port = port
        self._communicator: Communicator | None = None
        self._quorum_id = 0

    @property
    def communicator(self) -> Communicator:
        """The communicator that was built last."""
        assert self._communicator is not None
        return self._communicator

    def build(self, name: str, rank: int, size: int) -> None:
        """Replace the communicator by one of the ``size`` ranks that pass the same ``name``.

        Raises:
            CommunicatorError: A peer did not arrive.
        """
        if self._communicator is not None:
            self._communicator.retire()
        self._quorum_id += 1
        store = dist.TCPStore("127.0.0.1", self._port, timeout=timedelta(seconds=self.timeout_s))
        spec = CommunicatorSpec(
            store=dist.PrefixStore(name, store),
            rank=rank,
            world_size=size,
            quorum_id=self._quorum_id,
            timeout_ms=round(1000 * self.timeout_s),
        )
        self._communicator = self._backend.create(spec)

    def allreduce(self, tensor: torch.Tensor) -> OperationWork:
        """Start to sum ``tensor`` in place."""
        return OperationWork([self.communicator.allreduce(tensor, dist.ReduceOp.SUM)], [tensor])

    def all_gather(self, output: torch.Tensor, input: torch.Tensor) -> OperationWork:
        """Start to gather each rank's ``input`` in ``output``."""
        return OperationWork([self.communicator.all_gather(output, input)], [output])

    def abort(self) -> None:
        """Fail all pending operations."""
        self.communicator.abort("abort() was called")

    def shutdown(self) -> None:
        """Release the communicator and the backend."""
        self.communicator.retire()
        self._backend.release()
