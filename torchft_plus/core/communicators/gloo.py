"""Communicators over gloo.

This module adds what gloo (torch 2.13) lacks:

- Abort. gloo's ``abort`` and ``shutdown`` do nothing, so we shut down the group's connections (``gloo_sockets``). Pending
  operations then fail within milliseconds, on the peers too. gloo forgets those whose message is in transit, so we wake
  them (``gloo_waits``).
- Failure propagation. A killed peer fails only the operations of its ring neighbours, so a communicator aborts itself at
  its first failure, and when one of its connections breaks.
- Non-blocking waits. ``Work.wait`` cannot be interrupted, so results arrive through the future's callback.
- Cancellable builds. gloo's constructor cannot be interrupted, so the members wait for each other before they call it.
- A deadline that moving data restarts. The kernel counts the bytes of each connection.
- Averages. We sum and divide (pytorch issue 162338).

``GlooBackend.create`` builds a ``GlooCommunicator``. Its collectives go through ``_start``, and gloo's thread ends them through
``_on_done``. One thread for each communicator runs ``_watch``. ``_GlooResources`` holds what must be destroyed in the background.
"""

from __future__ import annotations

import atexit
import logging
import os
import re
import threading
import time
import weakref
from collections import deque
from collections.abc import Callable, Sequence
from datetime import timedelta
from typing import Any

import torch
from torch._C._distributed_c10d import AllgatherOptions
from torch.distributed import AllreduceOptions, AllToAllOptions, HashStore, ProcessGroupGloo, ReduceOp, Store

from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec
from torchft_plus.core.communicators.bind import bind_address
from torchft_plus.core.communicators.deadline import (
    Cancelled,
    DeadlineExceeded,
    call_within,
    run_in_background,
)
from torchft_plus.core.communicators.dispatch import as_process_group
from torchft_plus.core.communicators.errors import CommunicatorError, CommunicatorTimeout
from torchft_plus.core.communicators.gloo_sockets import Endpoint, GroupSockets, find_sockets, parse_listener
from torchft_plus.core.communicators.gloo_waits import ForgottenWaits, Unsupported, close_connections
from torchft_plus.core.communicators.local import LocalCommunicator
from torchft_plus.core.communicators.operation import PostedOperation, check_arguments, check_exchange, ended
from torchft_plus.core.communicators.posting_order import Place
from torchft_plus.core.communicators.relay import relayed
from torchft_plus.core.communicators.rendezvous import Rendezvous, poll_interval_s
from torchft_plus.core.communicators.stopwatch import StallDetector
from torchft_plus.core.process import deadlines

logger = logging.getLogger(__name__)

_LAST_RESULTS_S = 0.05
"""The wait for results from a gloo peer that has closed its connection."""
GLOO_ABORT_S = 5
"""The wait for gloo to end the operations of an aborted communicator, in addition to ``timeout_ms``."""
_BUILD_GRACE_MS = deadlines.BUILD_MARGIN_MS
"""gloo enforces the build timeout itself. The outer timeout, longer by this margin, covers a store that hangs."""
_MAX_POLL_S = 0.01
_ARRIVED = "arrived"
_NEVER = timedelta(days=365)
_MAX_LOOK_MS = 5_000
_EXCHANGE_TAG = 0x57A7E
"""Keeps ``_exchange`` apart from a script's own sends."""
_DEADLINE_CHECKS = 16
"""How often the watcher looks for progress within one timeout."""


def make(name: str) -> GlooBackend:
    """See ``BackendRow``."""
    del name
    return GlooBackend()


class GlooBackend:
    """Creates gloo communicators.

    Args:
        host: The local address to bind to. Defaults to that of each ``CommunicatorSpec``.
    """

    carries_state = True

    def __init__(self, host: str | None = None) -> None:
        self._host = host

    def release(self) -> None:
        """Do nothing: a retired gloo communicator frees all its resources."""

    def create(self, spec: CommunicatorSpec) -> Communicator:
        """Build a communicator that connects all peers. Thread-safe; blocks up to the build timeout without the GIL.

        Raises:
            CommunicatorTimeout: A peer did not arrive in time. The message names the peer if the store shows which.
            CommunicatorError: A peer left during the build, or ``spec.cancelled`` was set.
        """
        if spec.world_size == 1:
            return LocalCommunicator(spec, lambda: _alone(spec, self._host or "127.0.0.1"))
        host = self._host or spec.host or bind_address(spec.store)
        timeout_ms = spec.build_timeout_ms or spec.timeout_ms
        started_s = time.monotonic()
        try:
            group = call_within(
                timeout_ms + _BUILD_GRACE_MS,
                lambda: _build(spec, lambda: self.connect(spec, host)),
                f"build gloo communicator {spec.quorum_id}",
                discard=_GlooResources.retire,
                cancelled=spec.cancelled,
            )
        except Cancelled as error:
            raise CommunicatorError(
                f"quorum {spec.quorum_id} ended while its communicator was being built"
            ) from error
        except DeadlineExceeded as error:
            raise CommunicatorTimeout(f"{error}: the rendezvous store does not respond") from error
        except Exception as error:
            # torch has no common type for failures of the store and of connections.
            timed_out = time.monotonic() - started_s >= timeout_ms / 1000
            raise _build_error(spec, error, timeout_ms, timed_out) from error
        return GlooCommunicator(group)

    def connect(self, spec: CommunicatorSpec, host: str) -> Any:
        """Return a connected ``ProcessGroupGloo`` whose members have published their addresses in ``spec.store``."""
        return _connect(spec.store, spec, host)


class GlooCommunicator(Communicator):
    """A communicator over one gloo group, created by ``GlooBackend.create``."""

    _device = torch.device("cpu")

    def __init__(self, group: _GlooResources) -> None:
        super().__init__(group.spec)
        self._group = group
        self._pending = group.pending
        # How many operations have succeeded.
        self._completed = 0
        # The watcher's last reading of ``progress``. Only ``_check_deadline`` changes it and ``_moved_s``.
        self._last_progress = 0
        # When ``progress`` was last seen to change, or no operation was pending.
        self._moved_s = time.monotonic()
        # Whether the watcher times operations out. It does under a Manager, because gloo's own timeout cannot be renewed.
        self._keeps_deadline = group.spec.is_between_groups and len(group.sockets) > 0
        # Also retires the group if the communicator is garbage collected. At exit, ``_retire_all`` does that.
        self._retire_once = weakref.finalize(self, group.retire)
        self._retire_once.atexit = False
        if len(group.sockets):
            name = f"watch gloo communicator {group.spec.quorum_id}"
            group.watcher = threading.Thread(
                target=_watch, args=(weakref.ref(self), group, self._keeps_deadline), name=name, daemon=True
            )
            group.watcher.start()

    # --- starting operations ---

    def allreduce(
        self, tensor: torch.Tensor, op: ReduceOp.RedOpType = ReduceOp.SUM, place: Place | None = None
    ) -> PostedOperation:
        check_arguments(tensor, op, "gloo", "cpu")
        options = self._timed(AllreduceOptions())
        options.reduceOp = op
        return self._order.post(
            lambda: self._start(lambda group: group.allreduce([tensor], options), (tensor,)), place
        )

    def all_to_all(self, output: torch.Tensor, input: torch.Tensor) -> PostedOperation:
        check_exchange(output, input, 1, self.spec.world_size, "cpu")
        options = self._timed(AllToAllOptions())
        return self._order.post(
            lambda: self._start(
                lambda group: group.alltoall_base(output, input, [], [], options), (output, input)
            )
        )

    def all_gather(
        self, output: torch.Tensor, input: torch.Tensor, place: Place | None = None
    ) -> PostedOperation:
        check_exchange(output, input, self.spec.world_size, self.spec.world_size, "cpu")
        options = self._timed(AllgatherOptions())

        def start() -> PostedOperation:
            return self._start(lambda group: group._allgather_base(output, input, options), (output, input))

        return self._order.post(start, place)

    def _timed(self, options: Any) -> Any:
        """Return ``options``, without gloo's own timeout if the watcher keeps the deadline."""
        if self._keeps_deadline:
            options.timeout = _NEVER
        return options

    def _start(self, call: Callable[[Any], Any], tensors: tuple[torch.Tensor, ...]) -> PostedOperation:
        """Start the collective that ``call`` issues on the gloo group. Only ``PostingOrder`` may call this."""
        with self._lock:
            error = self.error
            group = self._group.group
            operation = PostedOperation(*tensors)
            is_usable = error is None and group is not None
            if is_usable:
                self._pending.add(operation)
        if not is_usable:
            return ended(error or CommunicatorError("the communicator is retired"))
        try:
            future = call(group).get_future()
        except RuntimeError as failure:
            self._end(operation, CommunicatorError(f"gloo did not start the operation: {failure}"))
            return operation
        communicator: weakref.ref[GlooCommunicator] = weakref.ref(self)
        future.add_done_callback(lambda done: _on_done(communicator, operation, done))
        return operation

    def _exchange(
        self, sends: Sequence[tuple[torch.Tensor, int]], receives: Sequence[tuple[torch.Tensor, int]]
    ) -> None:
        """Send and receive (tensor, rank) pairs, and wait for all of them. See ``StateLink``. Raises CommunicatorError.

        gloo's wait cannot be interrupted on every system, so another thread waits.
        """
        works: deque[Any] = deque()
        resources = self._group

        def wait_for_all() -> None:
            waiting = PostedOperation()
            resources.exchanges.add(waiting)
            try:
                # After a disconnection the watcher may have left, and would not end this wait.
                while works and not resources.disconnected.is_set():
                    works.popleft().wait(timedelta(seconds=deadlines.EXCHANGE_S))
                if works:
                    raise Cancelled("the communicator is retired")
            finally:
                resources.exchanges.discard(waiting)

        group = resources.group
        if self.error is not None or group is None:
            raise self.error or CommunicatorError("the communicator is retired")
        try:
            works.extend(group.recv([tensor], rank, _EXCHANGE_TAG) for tensor, rank in receives)
            works.extend(group.send([tensor], rank, _EXCHANGE_TAG) for tensor, rank in sends)
            call_within(
                round(1000 * deadlines.EXCHANGE_S),
                wait_for_all,
                "gloo exchange",
                cancelled=resources.disconnected,
            )
            return
        except RuntimeError as failure:
            if self.error is None:
                self._break(CommunicatorError(_brief(failure), resources.sockets.broken_peer()))
            close_connections(group)  # The caller may reuse its tensors.
        finally:
            works.clear()
            del group  # The error's traceback must not keep it alive.
        raise self.error or CommunicatorError("the communicator is retired")

    def process_group(self) -> Any:
        """Return the gloo group as a ``torch.distributed.ProcessGroup``. Do not keep it after the communicator is retired.

        Raises:
            CommunicatorError: The communicator has failed or is retired.
        """
        if self.error is not None:
            raise self.error
        with self._lock:
            if self._group.dispatch is None:
                self._group.dispatch = as_process_group(self._group.group, "GLOO", "cpu")
            return self._group.dispatch

    # --- their progress and their end ---

    def progress(self) -> int:
        return self._completed + self._group.sockets.transferred_bytes()

    def _check_deadline(self, stall_detector: StallDetector) -> None:
        """Fail the communicator if operations are pending and nothing has moved for ``timeout_ms``. Watcher thread."""
        progress = self.progress()
        now_s = time.monotonic()
        if progress != self._last_progress or not self._pending:
            self._last_progress = progress
            self._moved_s = now_s
        if stall_detector.look(max(self._moved_s, self.renewed_s), self.spec.timeout_ms / 1000):
            self._break(
                CommunicatorTimeout(f"gloo: an operation moved no data for {self.spec.timeout_ms} ms")
            )

    def _end(self, operation: PostedOperation, failure: CommunicatorError | None) -> None:
        """Finish ``operation``. If it is the first to fail, break the communicator."""
        with self._lock:
            self._pending.discard(operation)
            if failure is None:
                self._completed += 1
            first_error = self.error
        if failure is not None and first_error is None:
            failure = CommunicatorError(str(failure), self._group.sockets.broken_peer())
            self._break(failure)
        if failure is not None:
            # After an abort gloo reports only a closed connection, so the communicator's first error is the better one.
            failure = self.error or failure
        operation.finish(failure)

    def _stop(self) -> None:
        with self._lock:
            unreachable = list(self._pending) if not len(self._group.sockets) else []
        self._group.disconnect()
        for operation in unreachable:
            # If no connections can be shut down, gloo keeps the operations and their tensors until its own timeout.
            self._end(operation, self.error)

    def retire(self) -> None:
        """Abort the communicator and destroy its group on a background thread."""
        super().retire()
        self._retire_once()


def _on_done(
    communicator_reference: weakref.ref[GlooCommunicator],
    operation: PostedOperation,
    future: torch.futures.Future[Any],
) -> None:
    """Finish ``operation`` with the outcome of its future. Runs on gloo's thread."""
    failure: CommunicatorError | None = None
    try:
        future.value()
    except Exception as error:  # noqa: BLE001 - gloo's errors have no common type; every one means the operation failed
        failure = CommunicatorError(_brief(error))
    communicator = communicator_reference()
    if communicator is None:
        operation.finish(failure)
    else:
        communicator._end(operation, failure)  # pyright: ignore[reportPrivateUsage]


def _brief(error: Exception) -> str:
    """Shorten gloo's error to one clause, without its source location and advice."""
    first = str(error).split("\n", 1)[0]
    return "gloo: " + re.sub(r"^\[[^\]]*\]\s*", "", first).split(". This is typically", 1)[0]


def _watch(
    communicator_reference: weakref.ref[GlooCommunicator], group: _GlooResources, keeps_deadline: bool
) -> None:
    """Fail the communicator when a connection breaks or an operation stalls, and see to it that its operations end."""
    look_ms = min(_MAX_LOOK_MS, max(1, group.spec.timeout_ms // _DEADLINE_CHECKS))
    stall_detector = StallDetector(look_ms / 1000)
    while not group.sockets.wait_broken(look_ms if keeps_deadline else None):
        if (communicator := communicator_reference()) is not None:
            communicator._check_deadline(stall_detector)  # pyright: ignore[reportPrivateUsage]
        del communicator  # Do not keep the communicator alive while this thread waits.
    # A peer that has its results may exit while this rank still reads its own.
    group.disconnected.wait(_LAST_RESULTS_S)
    communicator = communicator_reference()
    if communicator is not None and not group.disconnected.is_set():
        peer = group.sockets.broken_peer()
        closer = "a replica" if peer is None else f"replica rank {peer}"
        communicator._break(CommunicatorError(f"{closer} has closed its connection", peer))  # pyright: ignore[reportPrivateUsage]
    error = None if communicator is None else communicator.error
    del communicator
    if stuck := group.end_operations():
        logger.warning(
            "gloo has not ended %d aborted operations of quorum %d; it keeps their threads and tensors",
            len(stuck),
            group.spec.quorum_id,
        )
    for operation in stuck:
        # gloo's connections are closed and its threads will not wake, so nothing writes to the tensors.
        operation.finish(error or CommunicatorError("the communicator is retired"))


# --- teardown ---


class _GlooResources:
    """The torch group and duplicates of its sockets, which outlive the communicator until they can be destroyed.

    A background thread always drops the last reference, because the destructor joins gloo's threads and our callbacks run on
    one of them.
    """

    def __init__(self, group: Any, sockets: GroupSockets, spec: CommunicatorSpec) -> None:
        # The ``ProcessGroupGloo``. None once ``_destroy`` has run.
        self.group: Any = group
        # ``group`` as a ``ProcessGroup``. None unless ``process_group`` was called, and again after ``_destroy``.
        self.dispatch: Any = None
        self.sockets = sockets
        self.spec = spec
        # The collectives that gloo has not ended. The communicator changes it under its lock. The watcher reads a copy.
        self.pending: set[PostedOperation] = set()
        # One operation for each thread that waits for the messages of an ``_exchange``.
        self.exchanges: set[PostedOperation] = set()
        self.disconnected = threading.Event()
        self.destroyed = threading.Event()
        self._retired = False
        self.watcher: threading.Thread | None = None
        with _live_groups_lock:
            _live_groups.add(self)

    def disconnect(self) -> None:
        """Fail the pending operations, here and on the peers. Idempotent."""
        if not self.disconnected.is_set():
            self.disconnected.set()
            self.sockets.shut_down()

    def retire(self) -> None:
        """Disconnect, and destroy the group in the background. Idempotent."""
        self.disconnect()
        with _live_groups_lock:
            first = not self._retired
            self._retired = True
        if first:
            run_in_background(
                self.spec.timeout_ms, self._destroy, f"retire gloo communicator {self.spec.quorum_id}"
            )

    def end_operations(self) -> list[PostedOperation]:
        """Disconnect, and make gloo end all operations. Return those that it has not ended in time. Watcher thread."""
        self.disconnect()
        # We do not see the operations that a script starts through ``dispatch``.
        if not self._unfinished() and self.dispatch is None:
            return []
        close_connections(self.group)
        try:
            waits = ForgottenWaits(self.group)
        except Unsupported as error:
            logger.debug("cannot wake gloo's threads: %s", error)
            waits = None
        # A thread that wakes at its own timeout goes on with the queued operations, and writes to their tensors.
        limit_s = self.spec.timeout_ms / 1000 + GLOO_ABORT_S
        # Looks are counted instead of time, so that a pause of the whole process does not use up the limit.
        for look in range(round(limit_s / _MAX_POLL_S)):
            if waits is not None:
                waits.end()
            if look > 0 and not self._unfinished():  # The first look wakes no thread.
                break
            time.sleep(_MAX_POLL_S)
        return self._unfinished()

    def _unfinished(self) -> list[PostedOperation]:
        return [
            operation for operation in self.pending.copy() | self.exchanges.copy() if not operation.poll()
        ]

    def _destroy(self) -> None:
        """Block until gloo's operations have ended: about 10 ms after ``disconnect``, otherwise up to their timeout."""
        if self.watcher is not None:
            self.watcher.join()
        self.dispatch = None
        self.group = None
        self.sockets.close()
        with _live_groups_lock:
            _live_groups.discard(self)
        self.destroyed.set()


_live_groups: set[_GlooResources] = set()
_live_groups_lock = threading.Lock()


def _leave_to_parent() -> None:
    """Detach a forked child from its parent's groups. The child must not destroy them, because it lacks their threads."""
    for group in _live_groups:
        group.sockets.leave_to_parent()
        group.disconnected.set()
        _inherited.append(group)
    _live_groups.clear()


_inherited: list[_GlooResources] = []
os.register_at_fork(after_in_child=_leave_to_parent)


@atexit.register
def _retire_all() -> None:
    """Retire all groups at exit, so that the process waits for no frozen peer and gloo never calls a finalized interpreter."""
    with _live_groups_lock:
        groups = list(_live_groups)
    for group in groups:
        group.retire()
    deadline = time.monotonic() + deadlines.GLOO_EXIT_S
    for group in groups:
        group.destroyed.wait(max(0.0, deadline - time.monotonic()))


# --- the build ---


def _build(spec: CommunicatorSpec, connect: Callable[[], Any]) -> _GlooResources:
    """Connect the group, and find its sockets so that it can be aborted."""
    if spec.rendezvous is not None:  # Otherwise nothing cancels, and the peers may be torchft's.
        _await_members(spec, spec.rendezvous)
    with relayed(spec, own_keys=[_address_key(spec.rank)]):
        group = connect()
        listeners = _listeners(spec)
    sockets = find_sockets(listeners, spec.rank) if listeners is not None else GroupSockets(())
    if not len(sockets):
        logger.warning(
            "could not find gloo's sockets for quorum %d; after an abort, the peers will wait until their timeout",
            spec.quorum_id,
        )
    return _GlooResources(group, sockets, spec)


def _build_error(
    spec: CommunicatorSpec, cause: Exception, timeout_ms: int, timed_out: bool
) -> CommunicatorError:
    """Return the error for a failed build. It names the peers that the store shows to be missing."""
    missing = _missing_ranks(spec)
    detail = f"; missing: replica rank {', '.join(map(str, missing))}" if missing else ""
    peer_rank = missing[0] if len(missing) == 1 else None
    communicator = f"the gloo communicator of quorum {spec.quorum_id}"
    if timed_out:
        text = f"{communicator} timed out after {timeout_ms / 1000:g} seconds{detail} ({cause})"
        return CommunicatorTimeout(text, peer_rank)
    return CommunicatorError(f"{communicator} could not be built{detail} ({cause})", peer_rank)


def _await_members(spec: CommunicatorSpec, rendezvous: Rendezvous) -> None:
    """Wait until every member has begun its build. Raises Cancelled or TimeoutError."""
    rendezvous.put(_ARRIVED, b"")
    missing: Sequence[int] = range(spec.world_size)
    started_s = time.monotonic()
    while missing := _not_arrived(rendezvous, missing):
        waited_s = time.monotonic() - started_s
        if 1000 * waited_s >= (spec.build_timeout_ms or spec.timeout_ms):
            raise TimeoutError("not all members arrived")
        if spec.cancelled.wait(poll_interval_s(waited_s)):
            break
    if spec.cancelled.is_set():
        raise Cancelled


def gloo_options(spec: CommunicatorSpec, host: str) -> Any:
    """Return torch's options for a group that binds to ``host``."""
    options: Any = ProcessGroupGloo._Options()  # pyright: ignore[reportPrivateUsage, reportAttributeAccessIssue]
    options._devices = [ProcessGroupGloo.create_device(hostname=host, lazy_init=False)]
    options._timeout = timedelta(milliseconds=spec.build_timeout_ms or spec.timeout_ms)
    return options


def _connect(store: Store, spec: CommunicatorSpec, host: str) -> Any:
    group: Any = ProcessGroupGloo(store, spec.rank, spec.world_size, gloo_options(spec, host))
    group.set_timeout(timedelta(milliseconds=spec.timeout_ms))
    return group


def _alone(spec: CommunicatorSpec, host: str) -> Any:
    """Return a process group whose only member is this rank."""
    return as_process_group(_connect(HashStore(), spec, host), "GLOO", "cpu")


def _listeners(spec: CommunicatorSpec) -> dict[int, Endpoint] | None:
    """Return the address that each rank listens on, or None if one cannot be parsed."""
    listeners: dict[int, Endpoint] = {}
    for rank in range(spec.world_size):
        endpoint = parse_listener(spec.store.get(_address_key(rank)))
        if endpoint is None:
            return None
        listeners[rank] = endpoint
    return listeners


def _missing_ranks(spec: CommunicatorSpec) -> list[int]:
    """Return the ranks that have not arrived or not published their address; an empty list if the store is unreachable."""

    def ask() -> list[int]:
        ranks = range(spec.world_size)
        if spec.rendezvous is not None and (missing := _not_arrived(spec.rendezvous, ranks)):
            return missing
        return [rank for rank in ranks if not spec.store.check([_address_key(rank)])]

    try:
        return call_within(_BUILD_GRACE_MS, ask, "store query")
    except (DeadlineExceeded, RuntimeError):
        return []


def _not_arrived(rendezvous: Rendezvous, ranks: Sequence[int]) -> list[int]:
    return [rank for rank in ranks if rendezvous.get(_ARRIVED, rank) is None]


def _address_key(rank: int) -> str:
    """Return the store key under which gloo publishes the address of ``rank``."""
    return f"0/{rank}"
