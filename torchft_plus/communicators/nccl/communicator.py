"""The operations of one communicator. Callers never enter the library: they record an event and append to a queue.

Three threads belong to a communicator. The *launcher* posts one operation after the other. The *waiter* sleeps in the event behind
the oldest one. The *watch* looks at errors and deadlines, and stops the kernels when the communicator breaks; it makes no call that
needs the device's context, whose lock may be held by somebody who waits for those very kernels.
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

from torchft_plus.communicators.base import Communicator, CommunicatorSpec
from torchft_plus.communicators.errors import CommunicatorTimeout
from torchft_plus.communicators.nccl.api import NcclError
from torchft_plus.communicators.nccl.calls import Call, Calls
from torchft_plus.communicators.nccl.group import NcclGroup
from torchft_plus.communicators.nccl.handle import Handle, HandleState, free
from torchft_plus.communicators.nccl.plan import BuildPlan
from torchft_plus.communicators.nccl.settings import NcclSettings
from torchft_plus.communicators.operation import PostedOperation, ended
from torchft_plus.communicators.posting_order import Place
from torchft_plus.device.runtime import DeviceError
from torchft_plus.device.threads import become_helper

logger = logging.getLogger(__name__)

_WATCH_S = 0.02
_STOP_POLL_S = 0.001
_POST_S = 0.02
"""A call that is in progress for longer is taken to wait for a peer's connection."""


@dataclass(slots=True, eq=False)
class _Task:
    operation: PostedOperation
    calls: Sequence[Call]
    events: list[int]
    """One behind its inputs and, once it is posted, one behind its kernel."""
    deadline_s: float
    started: bool = False
    """Its inputs are there."""


class NcclCommunicator(Communicator):
    """An operation is good if its event has passed, and after that neither library nor communicator has an error.

    A broken communicator stops its kernels and keeps its handle, which whoever builds the next one may ``claim``.
    """

    def __init__(
        self, spec: CommunicatorSpec, settings: NcclSettings, handle: Handle, plan: BuildPlan
    ) -> None:
        super().__init__(spec)
        self.plan = plan
        self.handle = handle
        self.stopped = threading.Event()
        """It is broken, and none of its kernels reads the memory of a peer."""
        self.quiet = threading.Event()
        """And nothing is in progress that could become such a kernel."""
        self._settings = settings
        self._calls = Calls(settings.device, spec.rank, spec.world_size)
        self._stream = settings.runtime.create_stream(urgent=True)
        self._changed = threading.Condition(self._lock)
        self._broken = threading.Event()
        self._claimed = threading.Event()
        self._queued: deque[_Task] = deque()
        self._posting: _Task | None = None
        self._running: deque[_Task] = deque()
        self._connected: set[tuple[object, ...]] = set()
        for role in (self._launch, self._wait, self._watch):
            name = f"nccl {role.__name__[1:]} {spec.quorum_id}"
            threading.Thread(target=self._run, args=(role,), name=name, daemon=True).start()

    # --- Communicator: operations run behind the caller's current stream ---

    def allreduce(self, tensor: torch.Tensor, op: ReduceOp.RedOpType = ReduceOp.SUM) -> PostedOperation:
        return self._start(self._calls.allreduce(tensor, op))

    def all_to_all(self, output: torch.Tensor, input: torch.Tensor) -> PostedOperation:
        return self._start(self._calls.all_to_all(output, input))

    def all_gather(
        self, output: torch.Tensor, input: torch.Tensor, place: Place | None = None
    ) -> PostedOperation:
        return self._start(self._calls.all_gather(output, input), place)

    def process_group(self) -> NcclGroup:
        return NcclGroup(self.spec, self._settings.device, self._calls, self._start)

    def claim(self) -> bool:
        """True for the first caller, who has to free the handle. If nobody comes, a broken communicator does it itself."""
        with self._changed:
            first = not self._claimed.is_set()
            self._claimed.set()
        return first

    def _start(self, calls: Sequence[Call], place: Place | None = None) -> PostedOperation:
        try:
            event = self._settings.mark_inputs()
        except DeviceError as error:
            self._fatal(self._settings.describe(error))
            return ended(self.error)

        def enqueue() -> PostedOperation:
            task = _Task(PostedOperation(), calls, [event], time.monotonic() + self.spec.timeout_ms / 1000)
            with self._changed:
                if self.error is None:
                    self._queued.append(task)
                    self._changed.notify_all()
                    return task.operation
            self._settings.unused_events.append(event)
            return ended(self.error)

        return self._order.post(enqueue, place)

    def _stop(self) -> None:
        with self._changed:
            unposted, self._queued = self._queued, deque()
            self._changed.notify_all()
        self._broken.set()
        for task in unposted:
            self._finish(task)

    def _finish(self, task: _Task) -> None:
        self._settings.unused_events.extend(task.events)
        task.calls = ()
        task.operation.finish(self.error)

    def _run(self, role: Callable[[], None]) -> None:
        try:
            self._settings.enter_thread()
            role()
        except (DeviceError, torch.AcceleratorError) as error:
            self._fatal(self._settings.describe(error))
        except Exception as error:  # Without this thread, operations would never end.
            logger.exception("a thread of an NCCL communicator failed")
            self._fatal(f"a thread of its NCCL communicator failed ({error!r})")

    def _fatal(self, sentence: str) -> None:
        self.abort(sentence)
        self.spec.end_process(sentence)
        with self._changed:  # Only a test comes here.
            self.quiet.set()
            self._changed.notify_all()

    # --- the launcher ---

    def _launch(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self.error or self._may_post())
                if self.error is not None:
                    return
                task = self._posting = self._queued.popleft()
            self._settings.runtime.follow(self._stream, task.events[0])
            self._post(task)
            task.events.append(self._settings.mark(self._stream))
            with self._changed:
                self._posting = None
                self._running.append(task)
                self._changed.notify_all()

    def _may_post(self) -> bool:
        """A route connects at its first use, and cannot be revoked meanwhile. So no kernel may be running then."""
        return bool(self._queued) and (
            not self._running or all(call.route in self._connected for call in self._queued[0].calls)
        )

    def _post(self, task: _Task) -> None:
        """Returns when the kernel is on the stream, or will never be."""
        nccl, handle = self._settings.nccl, self.handle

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
        except NcclError as error:
            self.abort(str(error))
            if handle.aborting and handle.state is HandleState.IN_PROGRESS:
                handle.gone.wait(self._settings.abort_timeout_ms / 1000)

    # --- the waiter ---

    def _wait(self) -> None:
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
            with self._changed:
                self._running.popleft()
                if not self._running:
                    self._changed.notify_all()
            self._finish(task)
        self.quiet.set()
        self._settings.runtime.destroy_stream(self._stream)

    # --- the watch ---

    def _watch(self) -> None:
        while not self._broken.wait(_WATCH_S):
            self._look()
        self._stop_kernels()
        self._outwait_kernels()
        if not self._claimed.wait(self.spec.timeout_ms / 1000) and self.claim():
            free(self._settings, [self.handle], after_grace=False)

    def _look(self) -> None:
        with self._changed:
            oldest = next(iter(self._running), None) or self._posting or next(iter(self._queued), None)
        if oldest is None:
            return
        try:
            self.handle.poll()
        except NcclError as error:
            self.abort(str(error))
        if time.monotonic() > oldest.deadline_s:
            self._break(CommunicatorTimeout(f"an operation did not end within {self.spec.timeout_ms} ms"))

    def _stop_kernels(self) -> None:
        """By a revoke if that can be done, else by an abort. An idle communicator is left as it is, so that it can grow."""
        handle, started_s = self.handle, time.monotonic()
        patience_s = self._settings.grace_ms / 1000 if "revoke" in self._settings.features else 0
        reported = False
        while self._in_library():
            waited_s = time.monotonic() - started_s
            if waited_s >= patience_s or handle.aborting:
                free(self._settings, [handle], after_grace=False)
                return
            if handle.revoke():
                break
            if waited_s > _POST_S and not reported:
                # Operations end only with the abort, which would fault the kernels of peers that know nothing.
                self.spec.report_failure(str(self.error))
                reported = True
            if waited_s > _POST_S and not self._running:
                self.stopped.set()  # The builder aborts it as soon as the peers have stopped too.
            self.quiet.wait(_STOP_POLL_S)
        # Only a communicator whose revoke has ended can be shrunk.
        with suppress(NcclError):
            handle.confirm(lambda: time.monotonic() > started_s + patience_s)

    def _outwait_kernels(self) -> None:
        settings = self._settings
        if not self.quiet.wait(settings.abort_timeout_ms / 1000):
            free(settings, [self.handle], after_grace=False)
            for task in self._in_library():
                task.operation.finish(self.error)  # The task keeps the tensors until its kernel has ended.
            self._end_process_if_stuck()
        self.stopped.set()

    def _end_process_if_stuck(self) -> None:
        """A kernel that still waits for its inputs is not stuck: the trainer has its own deadline for those."""
        limit_ms, stuck = self._settings.stuck_timeout_ms, False
        while not stuck:
            started = [task for task in self._in_library() if task.started]
            if self.quiet.wait(limit_ms / 1000):
                return
            stuck = any(task in started for task in self._in_library())
        self._fatal(f"a kernel on {self._settings.device} still runs {limit_ms} ms after its abort")

    def _in_library(self) -> list[_Task]:
        with self._changed:
            return [*self._running, *filter(None, [self._posting])]
