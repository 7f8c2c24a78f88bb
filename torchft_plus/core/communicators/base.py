"""The interface between training and a communication backend.

A *communicator* connects rank r of every replica group for one quorum. A *backend* creates communicators. Supporting another
library takes one more backend module. This module imports no backend.

``Backend.create`` builds a communicator from a ``CommunicatorSpec``. Each collective returns an ``Operation`` at once. The first
failure, or ``abort``, breaks the communicator for good and ends its pending operations. ``retire`` then frees it.
"""

from __future__ import annotations

import threading
import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, Protocol

import torch
from torch.distributed import ReduceOp, Store

from lighthouse.common.exit_status import end_now
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.posting_order import Place, PostingOrder
from torchft_plus.core.communicators.rendezvous import MeshRendezvous, Rendezvous


@dataclass(frozen=True, slots=True)
class CommunicatorSpec:
    """The parameters that a backend needs to build a communicator."""

    store: Store
    """With a ``rendezvous``, an empty ``HashStore`` (see ``relayed``). Otherwise the members' store, with a new prefix."""
    rank: int
    world_size: int
    quorum_id: int
    timeout_ms: int
    """The timeout of each operation."""
    name: str = ""
    build_timeout_ms: int | None = None
    """The timeout of the build. None means ``timeout_ms``."""
    rendezvous: Rendezvous | None = None
    """Exchanges the members' setup data privately. If None, the backend uses ``store``."""
    host: str = ""
    """The numeric address that gloo listens on. Default: see ``bind_address``."""
    cancelled: threading.Event = field(default_factory=threading.Event)
    """Set when the quorum is abandoned. The build must then return promptly."""
    end_process: Callable[[str], object] = end_now
    """Called with an error message when the device has become unusable."""
    report_failure: Callable[[str], object] = lambda reason: None
    """Called when the communicator has failed but cannot end its operations yet, so that the peers can abort theirs first."""
    contributors: int = 0
    """How many members hold the training state. 0 if unknown."""
    ahead: bool = False
    """True if the previous communicator stays in use during the build, which must then leave it alone."""
    is_test: bool = False
    """True for the communicator of a link test (rule M33). No quorum uses it, and no later one is derived from it."""

    @property
    def is_between_groups(self) -> bool:
        """True if a Manager builds the communicator for its quorums or link tests."""
        return isinstance(self.rendezvous, MeshRendezvous)


class Operation(Protocol):
    """A started collective. It always ends: it completes, or it fails because of a peer, an abort or its timeout."""

    def poll(self) -> bool:
        """Return True if the operation has ended. Never blocks."""
        ...

    @property
    def error(self) -> CommunicatorError | None:
        """The failure, or None if the operation is running or has succeeded."""
        ...

    def add_done_callback(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, on any thread, when the operation ends. Call it immediately if it has already ended."""
        ...


class Communicator(ABC):
    """The communicator of one quorum on this rank. A subclass posts its collectives through ``_order``."""

    shares_queues = False
    """True if its kernels may share a hardware queue with the trainer's, so that gradients are best reduced after the backward."""
    launches_ahead = False
    """True if a collective that it has run before is launched on the GPU without waiting for peers or earlier collectives."""

    def __init__(self, spec: CommunicatorSpec) -> None:
        self.spec = spec
        self.error: CommunicatorError | None = None
        """The first failure, or None. ``_break`` sets it once, under ``_lock``: a failed communicator never recovers."""
        self.renewed_s = 0.0
        """When ``renew_deadline`` was last called, on the monotonic clock."""
        self._lock = threading.RLock()
        self._order = PostingOrder()

    @abstractmethod
    def allreduce(
        self, tensor: torch.Tensor, op: ReduceOp.RedOpType = ReduceOp.SUM, place: Place | None = None
    ) -> Operation:
        """Start an in-place allreduce. Never blocks; a failure is reported through the returned operation.

        The communicator keeps ``tensor`` alive until the operation has ended. ``place`` is a position from ``reserve``.

        Raises:
            ValueError: The backend cannot reduce this ``tensor`` or does not support ``op``.
        """

    @abstractmethod
    def all_to_all(self, output: torch.Tensor, input: torch.Tensor) -> Operation:
        """Start an all-to-all: part r of ``input`` goes to rank r, and part r of ``output`` comes from rank r.

        Failures and tensor lifetimes are handled as in ``allreduce``.

        Args:
            output, input: Flat tensors of the same dtype and length. The length is a multiple of the world size.
        """

    @abstractmethod
    def all_gather(self, output: torch.Tensor, input: torch.Tensor, place: Place | None = None) -> Operation:
        """Start an all-gather: ``input`` of rank r becomes part r of every rank's ``output``.

        Failures and tensor lifetimes are handled as in ``allreduce``.

        Args:
            output, input: Flat tensors of the same dtype. ``output`` is world size times as long as ``input``.
            place: A position in the posting order, from ``reserve``.
        """

    def reserve(self, last: bool) -> Place:
        """Reserve a position in the posting order for a collective that depends on the one just started.

        Collectives are matched by order, so the position must be the same on every member, whenever the second collective becomes
        ready. It follows the next few first-stage collectives, or comes immediately if ``last`` is set. The caller must
        eventually reserve a position with ``last`` set.
        """
        return self._order.reserve(last)

    @abstractmethod
    def process_group(self) -> Any:
        """Return an object that offers the remaining collectives under the names of torch's ``ProcessGroup``."""

    def wait_for_launches(self, timeout_s: float) -> bool:
        """With ``launches_ahead``, wait until the posted collectives are on the GPU's stream or have failed. False on timeout.

        Those behind a place that is still only reserved do not count.
        """
        del timeout_s
        return True

    def progress(self) -> int:
        """Return a counter that grows while data is moving. Thread-safe and non-blocking."""
        return 0

    def renew_deadline(self) -> None:
        """Restart the timeout of the pending operations, because the quorum is making progress. Thread-safe."""
        self.renewed_s = time.monotonic()

    def abort(self, reason: str) -> None:
        """Fail every pending operation. Thread-safe, non-blocking and idempotent.

        With gloo this takes milliseconds, and the peers notice. With NCCL an operation ends when its kernel has stopped, and
        each peer must abort its own communicator.
        """
        self._break(CommunicatorError(reason))

    def retire(self) -> None:
        """Abort the communicator and free its resources in the background, with a timeout."""
        self.abort("the communicator is retired")

    def _break(self, error: CommunicatorError) -> None:
        """Fail the communicator with ``error``, and end its operations. Only the first call has an effect."""
        # Set the error first, because a stopped operation may look as if it had succeeded.
        with self._lock:
            if self.error is not None:
                return
            self.error = error
        self._stop()
        self._order.abandon()

    @abstractmethod
    def _stop(self) -> None:
        """End all pending operations without blocking. Called once, after ``error`` has been set."""


class Backend(Protocol):
    """Creates communicators."""

    def create(self, spec: CommunicatorSpec) -> Communicator:
        """Build a communicator that connects all members. Thread-safe; blocks up to ``spec.build_timeout_ms`` without the GIL.

        Raises:
            CommunicatorError: A peer did not arrive, or left during the build.
        """
        ...

    def release(self) -> None:
        """Free what remains of retired communicators, in the background. Call it if no build follows that would free it."""
        ...


def carries_state(backend: Backend) -> bool:
    """Return whether the backend's communicators of several members can have a ``StateLink``.

    A backend says so with a true attribute ``carries_state``.
    """
    return getattr(backend, "carries_state", False)


def device_of(communicator: Any) -> torch.device:
    """Return the device whose tensors a communicator of several members takes."""
    return communicator._device


class StateLink:
    """Sends state over a communicator whose backend ``carries_state``. Implements ``state.transport.link.Link``.

    Such a communicator has ``_device`` and ``_exchange``. They are private because a script can reach the communicator through
    its process group. ``exchange`` waits for a peer that is still computing, so only an abort or ``deadlines.EXCHANGE`` ends it.
    """

    def __init__(self, communicator: Any) -> None:
        self.device = device_of(communicator)
        self.exchange = communicator._exchange
