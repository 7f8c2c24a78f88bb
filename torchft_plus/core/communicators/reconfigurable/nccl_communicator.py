"""Runs the operations of one communicator on torch's NCCL backend, one at a time.

torch's calls block while NCCL connects, and its handles do not block the host or report a stopped kernel. So a *worker* thread
posts each operation and waits for its kernel. A *watcher* thread keeps the deadline, and stops the kernel after a failure.
"""

from __future__ import annotations

import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from torch._C._distributed_c10d import AllgatherOptions
from torch.distributed import AllreduceOptions, AllToAllOptions, ReduceOp

from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec
from torchft_plus.core.communicators.deadline import run_in_background
from torchft_plus.core.communicators.errors import CommunicatorTimeout
from torchft_plus.core.communicators.nccl.backend import stopped_at_exit
from torchft_plus.core.communicators.operation import PostedOperation, check_arguments, check_exchange, ended
from torchft_plus.core.communicators.posting_order import Place
from torchft_plus.core.communicators.stopwatch import StallDetector, wait_excluding_pauses
from torchft_plus.core.communicators.works import OperationWork
from torchft_plus.core.device.memory import LibraryMemory, first_use_limit_s, note_kernel_source
from torchft_plus.core.device.runtime import Priority, runtime
from torchft_plus.core.device.threads import become_helper
from torchft_plus.core.process import deadlines

_LOOK_S = 0.02
_ARITHMETIC = (ReduceOp.SUM, ReduceOp.PRODUCT, ReduceOp.MIN, ReduceOp.MAX)

Call = Callable[[Any], Any]
"""Issues a collective on a torch process group, and returns its handle, if any. It keeps the tensors alive."""


@dataclass(slots=True)
class _Task:
    operation: PostedOperation
    call: Call
    inputs_ready: Any
    queued_s: float


class TorchNcclCommunicator(Communicator):
    """An operation succeeds if its kernel ends, and neither this rank nor torch's watchdog has revoked the communicator."""

    def __init__(
        self,
        spec: CommunicatorSpec,
        group: Any,
        device: torch.device,
        priority: Priority,
        shares_queues: bool,
        memory: LibraryMemory,
    ) -> None:
        super().__init__(spec)
        self.shares_queues = shares_queues
        self.quiet = threading.Event()
        """Set once the communicator has failed and none of its kernels is running."""
        self._group: Any = group
        self._backend: Any = group._get_backend(device)
        self._device = device
        self._stream = torch.cuda.ExternalStream(runtime().create_stream(priority), device)
        self._changed = threading.Condition(self._lock)
        self._tasks: deque[_Task] = deque()
        """The first one is the worker's."""
        self._posting = threading.Lock()
        self._broken = threading.Event()
        self._completed = 0
        self._memory = memory
        self._has_kernel = False
        note_kernel_source(self)
        stopped_at_exit.add(self)
        for role in (self._work, self._watch):
            name = f"torch nccl {role.__name__[1:]} {spec.quorum_id}"
            threading.Thread(target=role, name=name, daemon=True).start()

    def allreduce(
        self, tensor: torch.Tensor, op: ReduceOp.RedOpType = ReduceOp.SUM, place: Place | None = None
    ) -> PostedOperation:
        check_arguments(tensor, op, "nccl", "cuda")
        if op not in _ARITHMETIC:
            raise ValueError(f"op is {op}, but NCCL has no bitwise reductions: use SUM, PRODUCT, MIN or MAX")
        options = _on_current_stream(AllreduceOptions())
        options.reduceOp = op
        return self.start(lambda group: group.allreduce([tensor], options), place)

    def all_to_all(self, output: torch.Tensor, input: torch.Tensor) -> PostedOperation:
        check_exchange(output, input, 1, self.spec.world_size, "cuda")
        options = _on_current_stream(AllToAllOptions())
        return self.start(lambda group: group.alltoall_base(output, input, [], [], options))

    def all_gather(
        self, output: torch.Tensor, input: torch.Tensor, place: Place | None = None
    ) -> PostedOperation:
        check_exchange(output, input, self.spec.world_size, self.spec.world_size, "cuda")
        options = _on_current_stream(AllgatherOptions())
        return self.start(
            lambda group: group.allgather_into_tensor_coalesced([output], [input], options), place
        )

    def process_group(self) -> _Collectives:
        return _Collectives(self)

    def progress(self) -> int:
        """Return how many operations have succeeded."""
        return self._completed

    def start(self, call: Call, place: Place | None = None) -> PostedOperation:
        """Queue ``call`` behind the work on the caller's current stream. Raises ValueError during a graph capture."""
        with torch.cuda.device(self._device):
            if torch.cuda.is_current_stream_capturing():
                raise ValueError(
                    "a collective between replicas cannot be captured into a CUDA graph, because the members change: run it eagerly"
                )
            inputs_ready = torch.cuda.current_stream().record_event()

        def enqueue() -> PostedOperation:
            task = _Task(PostedOperation(), call, inputs_ready, time.monotonic())
            with self._changed:
                if self.error is not None:
                    return ended(self.error)
                self._tasks.append(task)
                self._changed.notify()
            return task.operation

        return self._order.post(enqueue, place)

    def _stop(self) -> None:
        with self._changed:
            self._changed.notify()
        self._broken.set()

    def _is_idle(self) -> bool:
        return self.quiet.is_set() or not self._has_kernel

    def _fail_pending(self) -> None:
        with self._changed:
            tasks = list(self._tasks)
        for task in tasks:
            task.operation.finish(self.error)

    # --- the worker ---

    def _work(self) -> None:
        try:
            torch.cuda.set_device(self._device)
            become_helper("results")  # Callbacks of operations run here.
            while self._run_next():
                pass
        except Exception as error:  # noqa: BLE001 - Without this thread, operations would never end.
            reason = str(error).partition("\n")[0]
            self.abort(reason)
            self.spec.end_process(
                f"{self._device} has an unrecoverable error, so this process must be restarted ({reason})"
            )
        self.quiet.set()
        self._fail_pending()
        with self._changed:
            self._tasks.clear()

    def _run_next(self) -> bool:
        """Run the oldest task. Return False once the communicator has failed and its stream is idle."""
        with self._changed:
            self._changed.wait_for(lambda: self.error or self._tasks)
            if self.error is not None:
                return False
            task = self._tasks[0]
        if not self._completed:  # The library connects now.
            self._memory.make_room(
                first_use_limit_s(self.spec.timeout_ms, self.spec.is_test), self._broken.is_set
            )
        self._has_kernel = True
        done = torch.cuda.Event(blocking=True)
        with torch.cuda.stream(self._stream):
            self._stream.wait_event(task.inputs_ready)
            self._post(task.call)
            done.record()
        done.synchronize()
        self._has_kernel = False
        if (state := self._backend.get_error().name) != "SUCCESS":
            self.abort(f"torch's NCCL backend reports {state}")
        with self._changed:
            if self.error is not None:
                return False
            self._tasks.popleft()
            self._completed += 1
            self.renew_deadline()
        task.operation.finish()
        return True

    def _post(self, call: Call) -> None:
        try:
            with self._posting:
                work = call(self._group) if self.error is None else None
                if work is not None:
                    work.wait()  # This only makes the stream wait.
        except (RuntimeError, TypeError, ValueError) as error:
            reason = str(error).partition("\n")[0]
            self.abort(reason if self._completed else self._memory.explain(reason, str(error)))

    # --- the watcher ---

    def _watch(self) -> None:
        timeout_ms = self.spec.timeout_ms
        stall_detector = StallDetector(_LOOK_S)
        while not self._broken.wait(_LOOK_S):
            with self._changed:
                since_s = max(self._tasks[0].queued_s, self.renewed_s) if self._tasks else time.monotonic()
            if stall_detector.look(since_s, timeout_ms / 1000):
                self._break(CommunicatorTimeout(f"an operation did not end within {timeout_ms} ms"))
        run_in_background(timeout_ms, self._revoke_and_free, "nccl abort")
        if not wait_excluding_pauses(self.quiet.wait, deadlines.KERNELS_STOP_S):
            self._fail_pending()  # The task keeps the tensors until its kernel has ended.

    def _revoke_and_free(self) -> None:
        torch.cuda.set_device(self._device)
        runtime().enter_thread(self._device.index)
        # A call that waits for a dead peer to connect returns only after the revoke.
        if wait_excluding_pauses(partial(self._posting.acquire, True), deadlines.REVOKE_S):
            self._posting.release()
        self._backend.abort()
        if wait_excluding_pauses(self.quiet.wait, self.spec.timeout_ms / 1000):
            wait_excluding_pauses(time.sleep, deadlines.REVOKE_S)
            self._backend.shutdown()  # torch frees the communicator, and warns that it had failed.
            self._group = self._backend = None
            runtime().destroy_stream(self._stream.cuda_stream)


class _Collectives:
    """The methods of torch's ``ProcessGroup``, in the communicator's order and with its timeout."""

    def __init__(self, communicator: TorchNcclCommunicator) -> None:
        self._communicator = communicator

    def __getattr__(self, name: str) -> Callable[..., OperationWork]:
        def run(*arguments: Any) -> OperationWork:
            first = arguments[0]
            results: Sequence[Any] = []
            if name != "barrier":
                results = [first] if torch.is_tensor(first) else first
            return OperationWork(
                [self._communicator.start(lambda group: getattr(group, name)(*arguments))], results
            )

        return run


def _on_current_stream(options: Any) -> Any:
    options.asyncOp = False
    return options
