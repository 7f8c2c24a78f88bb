"""Runs the operations of one NCCL communicator. Callers never enter the library: they record an event and enqueue a task.

Each communicator has three threads. The *launcher* posts operations in order. The *waiter* blocks on the event that follows the
oldest one. The *watcher* checks for errors and timeouts, and stops the kernels after a failure. It makes no call that needs the
device context, because a thread that waits for those kernels may hold the context's lock.

A task goes from ``_queued`` (by ``_start``) through ``_posting`` to ``_running`` (by the launcher), and the waiter finishes it.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass

import torch
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec
from torchft_plus.core.communicators.errors import CommunicatorTimeout
from torchft_plus.core.communicators.nccl.api import NcclError
from torchft_plus.core.communicators.nccl.calls import Call, Calls
from torchft_plus.core.communicators.nccl.group import NcclGroup
from torchft_plus.core.communicators.nccl.handle import Handle, HandleState, free
from torchft_plus.core.communicators.nccl.plan import BuildPlan
from torchft_plus.core.communicators.nccl.settings import NcclSettings
from torchft_plus.core.communicators.operation import PostedOperation, ended
from torchft_plus.core.communicators.posting_order import Place
from torchft_plus.core.communicators.stopwatch import StallDetector, Stopwatch, wait_excluding_pauses
from torchft_plus.core.device.memory import first_use_limit_s, note_kernel_source
from torchft_plus.core.device.runtime import DeviceError
from torchft_plus.core.device.threads import become_helper
from torchft_plus.core.process import deadlines

logger = logging.getLogger(__name__)

_LOOK_S = 0.02
_POLL_S = 0.001
_POST_S = 0.02
"""A call that stays in progress for longer than this is assumed to be waiting for a peer to connect."""


@dataclass(slots=True, eq=False)
class _Task:
    operation: PostedOperation
    calls: Sequence[Call]
    events: list[int]
    """An event that follows the inputs and, once the task is posted, one that follows its kernel."""
    queued_s: float
    started: bool = False
    """True once the inputs are ready on the device."""


class NcclCommunicator(Communicator):
    """An NCCL communicator. An operation succeeds if its event completes and no error is reported afterwards.

    A failed communicator stops its kernels but keeps its handle, which the next build may ``claim``.
    """

    launches_ahead = True

    def __init__(
        self, spec: CommunicatorSpec, settings: NcclSettings, handle: Handle, plan: BuildPlan
    ) -> None:
        super().__init__(spec)
        self.plan = plan
        self.handle = handle
        self._device = settings.device
        self.shares_queues = settings.shares_queues
        self.stopped = threading.Event()
        """Set once the communicator has failed and none of its kernels can still read a peer's memory."""
        self.quiet = threading.Event()
        """Set once, in addition, no call is in progress that could launch a kernel."""
        self._settings = settings
        self._calls = Calls(settings.device, spec.rank, spec.world_size)
        self._stream = settings.runtime.create_stream(settings.priority)
        # Guards ``_queued``, ``_posting`` and ``_running``. A task is in at most one of them.
        self._changed = threading.Condition(self._lock)
        # Set by ``_stop``, after ``error``.
        self._broken = threading.Event()
        # Set once someone has taken on the duty to free ``handle``. See ``claim``.
        self._claimed = threading.Event()
        # The tasks that the library has not seen, in posting order. ``_stop`` empties it for good.
        self._queued: deque[_Task] = deque()
        # The task that the launcher is posting. Only the launcher changes it.
        self._posting: _Task | None = None
        # The posted tasks, oldest first. The launcher appends, and the waiter removes one once its events have completed.
        self._running: deque[_Task] = deque()
        # The ``Call.route`` of each call that was posted without an error. Only the launcher uses it.
        self._connected: set[tuple[object, ...]] = set()
        # Each ``Call.use`` for which the launcher has made room in the device's memory.
        self._uses: set[tuple[object, ...]] = set()
        # Whether the launcher's task has a route that is not connected yet. It stays true if that post fails.
        self._is_connecting = False
        # How many operations have succeeded. Only the waiter changes it.
        self._completed = 0
        self._has_waited_for_kernels = False
        note_kernel_source(self)
        for role in (self._launch, self._wait, self._watch):
            name = f"nccl {role.__name__[1:]} {spec.quorum_id}"
            threading.Thread(target=self._run, args=(role,), name=name, daemon=True).start()

    # --- the caller: operations run behind its current stream ---

    def allreduce(
        self, tensor: torch.Tensor, op: ReduceOp.RedOpType = ReduceOp.SUM, place: Place | None = None
    ) -> PostedOperation:
        return self._start(self._calls.allreduce(tensor, op), place)

    def all_to_all(self, output: torch.Tensor, input: torch.Tensor) -> PostedOperation:
        return self._start(self._calls.all_to_all(output, input))

    def all_gather(
        self, output: torch.Tensor, input: torch.Tensor, place: Place | None = None
    ) -> PostedOperation:
        return self._start(self._calls.all_gather(output, input), place)

    def _exchange(
        self, sends: Sequence[tuple[torch.Tensor, int]], receives: Sequence[tuple[torch.Tensor, int]]
    ) -> None:
        """Send and receive (tensor, rank) pairs. See ``StateLink``.

        Returns, or raises CommunicatorError, only once the kernel has ended.
        """
        calls = [call for tensor, rank in sends for call in self._calls.send(tensor, rank)]
        calls += [call for tensor, rank in receives for call in self._calls.recv(tensor, rank)]
        has_ended = threading.Event()
        end_s = time.monotonic() + deadlines.EXCHANGE_S
        operation = self._start(calls)
        operation.add_done_callback(has_ended.set)
        while not has_ended.wait(_LOOK_S):
            if time.monotonic() < end_s:
                self.renew_deadline()
        if operation.error is not None:
            raise operation.error

    def _start(self, calls: Sequence[Call], place: Place | None = None) -> PostedOperation:
        """Queue ``calls`` as one operation, which runs after what the caller's current stream holds now."""
        try:
            event = self._settings.mark_inputs()
        except DeviceError as error:
            self._fatal(self._settings.describe(error))
            return ended(self.error)

        def enqueue() -> PostedOperation:
            task = _Task(PostedOperation(), calls, [event], time.monotonic())
            with self._changed:
                if self.error is None:
                    self._queued.append(task)
                    self._changed.notify_all()
                    return task.operation
            self._settings.unused_events.append(event)
            return ended(self.error)

        return self._order.post(enqueue, place)

    def process_group(self) -> NcclGroup:
        return NcclGroup(self.spec, self._settings.device, self._calls, self._start)

    def wait_for_launches(self, timeout_s: float) -> bool:
        while self._order.is_posting and not self._broken.wait(_POLL_S):
            pass  # Posting never blocks.
        with self._changed:
            return self._changed.wait_for(
                lambda: self.error is not None or not (self._queued or self._posting), timeout_s
            )

    def progress(self) -> int:
        """Return how many operations have succeeded. NCCL does not report progress within an operation."""
        return self._completed

    # --- the launcher ---

    def _launch(self) -> None:
        """Post the queued tasks in order, until the communicator fails."""
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self.error or self._may_post())
                if self.error is not None:
                    return
                task = self._queued[0]
                # A first use waits for this communicator's kernels, so none of them is running here.
                uses = {call.use for call in task.calls if call.route not in self._connected}
                self._is_connecting = bool(uses)
                needs_room = not uses <= self._uses
                if not needs_room:
                    self._posting = self._queued.popleft()
            if needs_room:  # The task stays queued meanwhile, so that a failure still ends it at once.
                self._uses |= uses
                self._settings.memory.make_room(
                    first_use_limit_s(self.spec.timeout_ms, self.spec.is_test), self._broken.is_set
                )
                continue
            self._settings.runtime.follow(self._stream, task.events[0])
            self._post(task)
            task.events.append(self._settings.mark(self._stream))
            with self._changed:
                self._posting = None
                self._running.append(task)
                self._changed.notify_all()

    def _may_post(self) -> bool:
        """Return True if the next task can be posted. A route's first use cannot be revoked, so it waits for running kernels."""
        if not self._queued:
            return False
        return not self._running or all(call.route in self._connected for call in self._queued[0].calls)

    def _post(self, task: _Task) -> None:
        """Post a task. Return once its kernel is on the stream or the communicator has failed."""
        nccl = self._settings.nccl
        handle = self.handle

        def post() -> None:
            if self.error is not None:
                return
            nccl.call("GroupStart")
            try:
                for call in task.calls:
                    nccl.call(call.name, *call.arguments, handle.pointer, self._stream)
            finally:
                nccl.call("GroupEnd")

        try:
            handle.call(post)
            handle.confirm(lambda: handle.revoked)
            self._connected.update(call.route for call in task.calls)
            self._is_connecting = False
        except NcclError as error:
            self._fail(error)
            if handle.aborting and handle.state is HandleState.IN_PROGRESS:
                wait_excluding_pauses(handle.gone.wait, self._settings.abort_timeout_ms / 1000)

    # --- the waiter ---

    def _wait(self) -> None:
        """Finish the posted tasks in order, until the communicator has failed and none is left."""
        become_helper("results")  # Callbacks of operations run here.
        while True:
            with self._changed:
                # A launcher that failed fatally never hands over the task that it was posting.
                self._changed.wait_for(
                    lambda: self._running or (self.error and (not self._posting or self.quiet.is_set()))
                )
                if not self._running:
                    break
                task = self._running[0]
            for event in task.events:
                self._settings.runtime.synchronize(event)
                task.started = True
            try:
                self.handle.confirm(lambda: self.error)
            except NcclError as error:
                self.abort(str(error))
            if self.error is None:
                self._completed += 1
                self.renew_deadline()
            with self._changed:
                self._running.popleft()
                if not self._running:
                    self._changed.notify_all()
            self._finish(task)
        self.quiet.set()
        self._settings.runtime.destroy_stream(self._stream)

    def _finish(self, task: _Task) -> None:
        """End the operation of ``task``, as failed if the communicator has failed, and recycle its events."""
        self._settings.unused_events.extend(task.events)
        task.calls = ()
        task.operation.finish(self.error)

    # --- failure, on any thread ---

    def _run(self, role: Callable[[], None]) -> None:
        """Run one of the three threads. Any exception is fatal."""
        try:
            self._settings.enter_thread()
            role()
        except (DeviceError, torch.AcceleratorError) as error:
            self._fatal(self._settings.describe(error))
        except Exception as error:  # Without this thread, operations would never end.
            logger.exception("a thread of an NCCL communicator failed")
            self._fatal(f"a thread of this rank's NCCL communicator failed ({error!r})")

    def _fail(self, error: NcclError) -> None:
        """Abort the communicator because of an error that the library has reported."""
        reason = str(error)
        if self._is_connecting:  # Only a first use allocates, so only that can have run out of memory.
            reason = self._settings.memory.explain(reason)
        self.abort(reason)

    def _fatal(self, message: str) -> None:
        """Abort the communicator and end the process."""
        self.abort(message)
        self.spec.end_process(message)
        with self._changed:  # Reached only in tests, whose end_process returns.
            self.quiet.set()
            self._changed.notify_all()

    def _stop(self) -> None:
        with self._changed:
            unposted = self._queued
            self._queued = deque()
            self._changed.notify_all()
        self._broken.set()
        for task in unposted:
            self._finish(task)

    # --- the watcher ---

    def _watch(self) -> None:
        """Look for a failure. After one, stop the kernels, and free the handle unless a build claims it in time."""
        stall_detector = StallDetector(_LOOK_S)
        while not self._broken.wait(_LOOK_S):
            self._check_health(stall_detector)
        self._stop_kernels()
        self._wait_for_kernels()
        # No build claims a link test's communicator, so it waits only for the peers' kernels to stop.
        keep_ms = self._settings.grace_ms if self.spec.is_test else self.spec.timeout_ms
        is_claimed = wait_excluding_pauses(self._claimed.wait, keep_ms / 1000)
        if not is_claimed and self.claim():
            free(self._settings, [self.handle], after_grace=False)

    def _check_health(self, stall_detector: StallDetector) -> None:
        """Fail the communicator if the library reports an error, or if the oldest operation has timed out."""
        with self._changed:
            oldest = next(iter(self._running), None) or self._posting or next(iter(self._queued), None)
        if oldest is None:
            return
        try:
            self.handle.poll()
        except NcclError as error:
            self._fail(error)
        if stall_detector.look(max(oldest.queued_s, self.renewed_s), self.spec.timeout_ms / 1000):
            self._break(CommunicatorTimeout(f"an operation did not end within {self.spec.timeout_ms} ms"))

    def _stop_kernels(self) -> None:
        """Stop running kernels by a revoke if possible, else by an abort. An idle communicator stays intact, so it can grow."""
        handle = self.handle
        watch = Stopwatch()
        grace_s = self._settings.grace_ms / 1000 if "revoke" in self._settings.features else 0
        reported = False
        while self._in_library():
            waited_s = watch.tick()
            if waited_s >= grace_s or handle.aborting:
                free(self._settings, [handle], after_grace=False)
                return
            if handle.revoke():
                break
            waits_for_peer = waited_s > _POST_S
            if waits_for_peer and not reported:
                # Operations end only with the abort, which would fault the kernels of peers that have not been notified.
                self.spec.report_failure(str(self.error))
                reported = True
            # A call that has failed may have launched a kernel, which the launcher is about to hand over.
            if waits_for_peer and not self._running and handle.state is not HandleState.FAILED:
                self.stopped.set()  # The builder aborts it as soon as the peers have stopped too.
            self.quiet.wait(_POLL_S)
        # Only a communicator whose revoke has ended can be shrunk.
        with suppress(NcclError):
            handle.confirm(lambda: watch.tick() > grace_s)

    def _wait_for_kernels(self) -> None:
        """Set ``stopped`` once the kernels have ended. If they take too long, abort the handle first."""
        settings = self._settings
        if not self._kernels_end():
            free(settings, [self.handle], after_grace=False)
            for task in self._in_library():
                task.operation.finish(self.error)  # The task keeps the tensors until its kernel has ended.
            self._end_process_if_stuck()
        self._has_waited_for_kernels = True
        self.stopped.set()

    def _kernels_end(self) -> bool:
        """Wait for the kernels, and return whether they have ended in time. Abort one that runs despite a revoke.

        RCCL's revoke does not itself wait for queued kernels before it clears the flag that stops them.
        """
        settings = self._settings
        watch = Stopwatch()
        seen_running_s: dict[_Task, float] = {}
        while not self.quiet.wait(_LOOK_S):
            now_s = watch.tick()
            if now_s >= settings.abort_timeout_ms / 1000:
                return False
            running = next((task for task in self._in_library() if task.started), None)
            if running is None or self.handle.aborting:
                continue
            first_seen_s = seen_running_s.setdefault(running, now_s)
            if now_s - first_seen_s >= settings.grace_ms / 1000:
                free(settings, [self.handle], after_grace=False)
        return True

    def _end_process_if_stuck(self) -> None:
        """End the process if a kernel survives its abort. One that waits for its inputs is left to the trainer's timeout."""
        limit_ms = self._settings.stuck_timeout_ms
        stuck = False
        while not stuck:
            started = [task for task in self._in_library() if task.started]
            if wait_excluding_pauses(self.quiet.wait, limit_ms / 1000):
                return
            stuck = any(task in started for task in self._in_library())
        self._fatal(f"a kernel on {self._settings.device} still runs {limit_ms} ms after its abort")

    def _is_idle(self) -> bool:
        """Return whether none of its kernels can be running. ``device.memory`` asks before it empties torch's cache."""
        return self.quiet.is_set() or not self._in_library()

    def _in_library(self) -> list[_Task]:
        """Return the tasks that are posted or being posted."""
        with self._changed:
            tasks = list(self._running)
            if self._posting is not None:
                tasks.append(self._posting)
            return tasks

    # --- the next build ---

    def is_settled(self) -> bool:
        """Return True once its kernels have stopped and no revoke is under way, whose end would allow a shrink.

        ``stopped`` precedes the revoke if a post was slow but did not wait for a peer after all.
        """
        return self.stopped.is_set() and (self._has_waited_for_kernels or not self.handle.revoked)

    def claim(self) -> bool:
        """Return True to the first caller, which must free the handle. An unclaimed failed communicator frees itself."""
        with self._changed:
            first = not self._claimed.is_set()
            self._claimed.set()
        return first
