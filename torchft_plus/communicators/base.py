"""The one interface between training and a communication backend.

A *communicator* belongs to one quorum on one rank: rank r of every replica group is in one communicator. A *backend* makes
communicators; to support another library is to write one more backend file. Nothing here imports a backend.
"""

from __future__ import annotations

import threading
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch.distributed import ReduceOp, Store

from lighthouse.common.exit_status import end_now
from torchft_plus.communicators.errors import CommunicatorError
from torchft_plus.communicators.posting_order import Place, PostingOrder
from torchft_plus.communicators.rendezvous import Rendezvous


@dataclass(frozen=True, slots=True)
class CommunicatorSpec:
    """What a backend needs to build a communicator."""

    store: Store
    """Already prefixed for this quorum and group rank."""
    rank: int
    world_size: int
    quorum_id: int
    timeout_ms: int
    """Deadline of every operation."""
    name: str = ""
    build_timeout_ms: int | None = None
    """Deadline of the build, if it is another one."""
    rendezvous: Rendezvous | None = None
    """For a backend that needs no store; None: it meets in ``store`` too."""
    cancelled: threading.Event = field(default_factory=threading.Event)
    """Set when the quorum is given up: the build must end promptly."""
    end_process: Callable[[str], object] = end_now
    """Called with a sentence when the device is of no use any more."""
    report_failure: Callable[[str], object] = lambda reason: None
    """Called when the communicator has failed and its operations cannot end yet, so that the peers give theirs up meanwhile."""


class Operation(Protocol):
    """A started operation. It always ends: done, or failed (by a peer, by ``Communicator.abort`` or by the deadline)."""

    def poll(self) -> bool:
        """True once it has ended. Never blocks."""
        ...

    @property
    def error(self) -> CommunicatorError | None:
        """Why it failed; None while it runs and after success."""
        ...

    def add_done_callback(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once when it has ended, on any thread, at once if it has ended already."""
        ...


class Communicator(ABC):
    """The communicator of one quorum on this rank. A subclass posts its collectives through ``_order``."""

    def __init__(self, spec: CommunicatorSpec) -> None:
        self.spec = spec
        self.error: CommunicatorError | None = None
        """First failure, or None. A communicator with an error never works again."""
        self._lock = threading.RLock()
        self._order = PostingOrder()

    @abstractmethod
    def allreduce(self, tensor: torch.Tensor, op: ReduceOp.RedOpType = ReduceOp.SUM) -> Operation:
        """Start an in-place allreduce. It never blocks, and a failure is in the operation.

        The communicator keeps ``tensor`` alive until the operation has ended.

        Raises:
            ValueError: such an ``op`` or ``tensor`` cannot be reduced, which is the caller's mistake.
        """

    @abstractmethod
    def all_to_all(self, output: torch.Tensor, input: torch.Tensor) -> Operation:
        """Start an exchange: part r of ``input`` goes to rank r, part r of ``output`` comes from it.

        As ``allreduce`` in everything else.

        Args:
            output, input: flat, of one dtype and length, which is a multiple of the world size.
        """

    @abstractmethod
    def all_gather(self, output: torch.Tensor, input: torch.Tensor, place: Place | None = None) -> Operation:
        """Start a gathering: ``input`` of rank r becomes part r of every ``output``.

        As ``allreduce`` in everything else.

        Args:
            output, input: flat, of one dtype; ``output`` holds ``input`` as often as there are members.
            place: where it is to be posted, if that was reserved.
        """

    def reserve(self, last: bool) -> Place:
        """A place for a second collective that depends on the first one, which was started just now.

        A communicator matches collectives by order: the place is the same on every member, whenever the second is ready. It comes
        after a few first ones that follow, or, with ``last``, at once; whoever reserves must at some time reserve a last one.
        """
        return self._order.reserve(last)

    @abstractmethod
    def process_group(self) -> Any:
        """What has the other collectives, by the names of torch's ``ProcessGroup``."""

    def abort(self, reason: str) -> None:
        """End every pending operation as failed. Any thread; never blocks; repeatable.

        Over gloo that takes milliseconds, and the peers notice. Over NCCL an operation ends when its kernel has stopped,
        and each peer has to abort its own communicator.
        """
        self._break(CommunicatorError(reason))

    def retire(self) -> None:
        """Free what the communicator holds, in the background, under a deadline. Implies abort."""
        self.abort("the communicator is retired")

    def _break(self, error: CommunicatorError) -> None:
        # The error comes first: an operation that is stopped may end like a good one.
        with self._lock:
            if self.error is not None:
                return
            self.error = error
        self._stop()
        self._order.abandon()

    @abstractmethod
    def _stop(self) -> None:
        """Make all pending operations end, without blocking. Called once, when ``error`` has been set."""


class Backend(Protocol):
    """Makes communicators."""

    def create(self, spec: CommunicatorSpec) -> Communicator:
        """Build a communicator, with all members there. Blocks up to ``spec.build_timeout_ms``, without the GIL; any thread.

        Raises:
            CommunicatorError: a peer did not arrive or left during the build.
        """
        ...

    def release(self) -> None:
        """No further communicator is expected: free, in the background, what was kept of retired ones."""
        ...
