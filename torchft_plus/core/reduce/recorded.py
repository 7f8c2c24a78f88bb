"""Reductions that a training loop starts one by one (``Manager.allreduce``), recorded so that they can be retried.

Each operation is saved with its input. When a communicator breaks, all operations of the step are posted again on the
next one, in their original order. That happens either at once, so that a waiting script sees the final result, or at
the end of the step. If the script has seen a result that must be replaced, because other members did not receive all of
it, every member refuses the step: P1 takes precedence over P3.

The retrier thread posts the operations again. If only waiting threads did, a rank that has its result could sit in a
collective with a rank that does not, and deadlock two groups. A repeated round in the same quorum keeps its results,
unless a group abstains and so changes the averages. A wait has the step's deadline (P6). After 0.1 s, the leader tells
its peers which result it is waiting for, and a group is late only if it has sent no block and is not waiting for the
same result. User callbacks run under no lock.

A failure inside ``wait`` is retried there, so with one ``wait`` per step a kill normally costs no step. Healing only
the groups that have seen a replaced result was rejected: a skipped step costs one batch, and a heal the whole state.
"""

from __future__ import annotations

import hashlib
import threading
import time
from collections.abc import Callable, Generator, Sequence
from contextlib import ExitStack, contextmanager
from typing import Protocol

import torch
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.base import Communicator
from torchft_plus.core.communicators.operation import REDUCIBLE_DTYPES
from torchft_plus.core.reduce.codec import Codec
from torchft_plus.core.reduce.recorded_work import NEUTRAL, RecordedWork
from torchft_plus.core.reduce.reduction import AttachedReduction, Posted
from torchft_plus.core.reduce.streams import Streams, streams_for

_BITWISE = (ReduceOp.BAND, ReduceOp.BOR, ReduceOp.BXOR)


class Repeater(Protocol):
    """Retries a step's operations while the step is open (``manager.retrier``). Callable on any thread; never blocks."""

    def wake(self) -> None:
        """Check the operations: some have failed, lack a communicator, or may be awaited for a long time (see ``awaited``)."""
        ...


class RecordedOperations:
    """The ``Reduction`` of all operations that ``start`` begins in one step.

    All replicas must start the same reductions in the same order. Each average carries its own count of contributors,
    so it covers exactly the groups that contributed, and is known when ``wait`` returns.

    Lock order: the step loop's lock, then this object's, then the locks of its predecessors and of its works.
    """

    def __init__(self) -> None:
        self.clock: Callable[[], float] = time.monotonic
        self.waited_s = 0.0
        """The total time for which the script has waited for results."""
        self._counted_s = 0.0
        self._lock = threading.RLock()
        self._works: list[RecordedWork] = []
        self._communicator: Communicator | None = None
        self._contributes = True
        self._retry = False
        self._released = 0
        """Number of entries of ``_works`` that have been posted on the communicator."""
        self._closed = False
        """Whether no more results will arrive before the step is finished."""
        self._reposts = 0
        self._waiting = 0
        """Number of threads that are waiting for a result."""
        self._expects_long_wait = False
        """True once the repeater has been notified that a caller may wait."""
        self._known = False
        """True once the repeater has been notified that the step has operations."""
        self._predecessor: AttachedReduction | None = None
        self._repeater: Repeater | None = None
        self._streams: dict[torch.device, Streams] = {}

    def follow(self, predecessor: AttachedReduction) -> None:
        """Post nothing of a step before ``predecessor`` has posted everything of it: see ``AttachedReduction``.

        An operation that starts earlier is posted, after all of the predecessor's, when a caller waits for it after the
        backward, or when the step is finished.
        """
        self._predecessor = predecessor

    def repeat_by(self, repeater: Repeater) -> None:
        """Set the repeater, which is notified when operations fail and then calls ``repost``."""
        self._repeater = repeater

    def start(
        self, tensor: torch.Tensor, op: ReduceOp.RedOpType = ReduceOp.SUM, codec: Codec | None = None
    ) -> RecordedWork:
        """Reduce ``tensor`` (its local shard, for a DTensor) in place over the quorum's contributors.

        Args:
            tensor: a dense tensor. Its content is saved now, and replaced by the result in ``wait`` or at the commit.
            op: SUM, AVG, PRODUCT, MIN, MAX, BAND, BOR or BXOR. An average that fits the dtype does not overflow.
            codec: compress a floating-point sum or average.

        Raises:
            ValueError: ``op`` is unsupported, does not suit the dtype or the codec, or would average integers.
        """
        _check(tensor, op, codec)
        with self._lock:
            work = RecordedWork(tensor, op, self._contributes, self, self._streams_of(tensor.device), codec)
            self._works.append(work)
            if self._closed:
                work.close()
            try:
                posted = self._release() if self._predecessor is None or self._predecessor.is_posted() else []
            except ValueError:  # the communicator's backend cannot reduce such a tensor: nothing was started
                self._works.remove(work)
                raise
            lost = self._is_lost()
        _watch(posted)
        if lost:
            self.failed()
        if not self._known:
            self._known = True
            self.expect_long_wait()
        self._counted_s = self.clock()
        return work

    def is_empty(self) -> bool:
        """Return whether no operation was started in this step."""
        return not self._works

    def has_posted(self) -> bool:
        """Return whether something of this step was posted on its communicator."""
        return self._released > 0

    # --- while the step is open, from any thread -----------------------------------------------------------------------

    def repost(self, communicator: Communicator) -> bool:
        """Post all operations again on a new communicator. Call ``deliver`` afterwards.

        The predecessor posts first. Its inputs may still grow, so it is made to post only while a caller is waiting.

        Returns:
            False if the operations are already posted there, or cannot be posted now.
        """
        with self._lock:
            if not self._works or self._closed or (communicator is self._communicator and not self._retry):
                return False
            if not self.may_repost():
                return False
            if self._predecessor is not None:
                self._predecessor.post(communicator)
            self._post_all(communicator)
            return True

    def may_repost(self) -> bool:
        """Return whether this is a point at which ``repost`` would launch on a new communicator."""
        with self._lock:
            return self._predecessor is None or (self._is_awaited() and self._predecessor.may_post())

    def give_up(self) -> None:
        """Stop waiting for results until the step is finished: waiters continue with their input. Call ``deliver`` next."""
        with self._lock:
            self._closed = True
            for work in self._works:
                work.close()

    def deliver(self) -> None:
        """Complete the futures that are ready. Call with no lock held, because user callbacks run here."""
        with self._lock:
            works = list(self._works)
        _watch(works)
        for work in works:
            work.complete()

    def replaces_shown(self) -> bool:
        """Return whether the caller has seen anything other than the results of the last posting."""
        return any(work.replaces_shown() for work in self._works)

    def awaited(self) -> int | None:
        """Return how many leading operations have a result, or None if the script is not waiting, polling or holding a future."""
        with self._lock:
            if not self._is_awaited():
                self._expects_long_wait = False
                return None
            works = self._works[: self._released]
            return next((i for i, work in enumerate(works) if not work.has_ended_well()), len(works))

    @contextmanager
    def after_inputs(self) -> Generator[None]:
        """Order the block's device work after what the script had queued when it started its first operation on that device."""
        with ExitStack() as stack:
            with self._lock:
                works = list(self._works)
            for device, streams in self._streams.items():
                first = next((work for work in works if work.device == device), None)
                if first is not None:
                    stack.enter_context(streams.packing([first.input_mark]))
            yield

    @property
    def reposts(self) -> int:
        """How often the reductions of this step were posted again from the start."""
        return self._reposts

    # --- for the works -------------------------------------------------------------------------------------------------

    def demand(self, now: bool = True) -> None:
        """Post whatever can be posted, because a caller wants a result.

        Raises:
            RuntimeError: the result is wanted ``now``, but nothing can be posted before the step's backward.
        """
        with self._lock:
            lost = self._is_lost()
            if self._closed or (self._released == len(self._works) and not lost):
                return
            predecessor = self._predecessor
            early = predecessor is not None and not predecessor.is_posted() and not predecessor.may_post()
            if early and now:
                raise RuntimeError(
                    "the result of an allreduce was requested before the backward pass, but is only available after it: "
                    "wait for it after loss.backward(). To normalise by tokens, use manager.set_weight(tokens) instead"
                )
            posted = self._release()
        _watch(posted)
        if lost:
            self.failed()

    @contextmanager
    def waiting(self) -> Generator[None]:
        """Count the caller as waiting for a result within the block."""
        with self._lock:
            self._waiting += 1
            self._counted_s = self.clock()
        try:
            self.demand()
            yield
        finally:
            with self._lock:
                self._waiting -= 1
                self.count_wait()

    def count_wait(self) -> None:
        """Count the time since the script last started an operation or a wait, or got a result, as waiting."""
        now_s = self.clock()
        self.waited_s += now_s - self._counted_s
        self._counted_s = now_s

    def failed(self) -> None:
        """Handle an operation that failed or lacks a communicator. Without a repeater it has no result before ``post``."""
        if self._repeater is not None:
            self._repeater.wake()
        else:
            self.give_up()
            self.deliver()

    def expect_long_wait(self) -> None:
        """Notify the repeater that a caller may wait for a long time."""
        with self._lock:
            new = not self._expects_long_wait
            self._expects_long_wait = True
        if new and self._repeater is not None:
            self._repeater.wake()

    # --- Reduction -----------------------------------------------------------------------------------------------------

    def digest(self) -> str:
        """Return a constant. The caller's loop decides what a step reduces, so there is no layout to compare."""
        return hashlib.sha256(b"recorded operations").hexdigest()[:16]

    def set_scale(self, exponent: int) -> None:
        """Do nothing. Contributions here are counted, not weighted."""

    def begin(self, communicator: Communicator | None, weight: float) -> None:
        """Start a step. Within a step, change this group's contribution, or withdraw it with weight 0."""
        with self._lock:
            self._communicator = communicator
            self._contributes = weight > 0
            for work in self._works:
                work.set_contributes(self._contributes)
            self._retry = bool(self._works)

    def post(self, communicator: Communicator) -> Posted:
        """Post the operations that are not yet posted on ``communicator``."""
        with self._lock:
            if self._predecessor is not None:
                self._predecessor.post(communicator)
            from_start = communicator is not self._communicator or self._retry
            posted = self._post_all(communicator) if from_start else self._post_rest(communicator)
            operations = tuple(work.operation for work in self._works)
        _watch(posted)
        return Posted(operations)

    def retry(self) -> None:
        """Make the next ``post`` post everything again."""
        with self._lock:
            self._retry = True

    def write_back(self, total_weight: float) -> None:
        """Write the results into the tensors that do not hold them yet."""
        del total_weight
        self._end(committed=True)

    def discard(self) -> None:
        """End a refused step. The tensors belong to the caller, and are left unchanged."""
        self._end(committed=False)

    # --- internals ---------------------------------------------------------------------------------------------------

    def _is_lost(self) -> bool:
        """Return whether there are works, but no healthy communicator to run them on."""
        return bool(self._works) and (self._communicator is None or self._communicator.error is not None)

    def _is_awaited(self) -> bool:
        return self._waiting > 0 or any(work.is_awaited for work in self._works)

    def _release(self) -> list[RecordedWork]:
        """Post the pending works on the current communicator, after all of the predecessor's, and return them."""
        communicator = self._communicator
        if communicator is None or self._retry or self._released == len(self._works):
            return []
        if self._predecessor is not None and not self._predecessor.is_posted():
            if not self._predecessor.may_post():
                return []
            self._predecessor.post(communicator)
        return self._post_rest(communicator)

    def _post_all(self, communicator: Communicator) -> list[RecordedWork]:
        self._reposts += self._released > 0
        self._communicator = communicator
        self._retry = False
        self._released = 0
        return self._post_rest(communicator)

    def _post_rest(self, communicator: Communicator) -> list[RecordedWork]:
        rest = self._works[self._released :]
        for work in rest:
            work.post(communicator)
            self._released += 1
        return rest

    def _end(self, committed: bool) -> None:
        with self._lock:
            works = self._works
            for work in works:
                (work.settle if committed else work.close)()
            self._works = []
            self._communicator = None
            self._released = self._reposts = 0
            self._retry = self._closed = self._expects_long_wait = False
        for work in works:
            work.complete()

    def _streams_of(self, device: torch.device) -> Streams:
        if device not in self._streams:
            self._streams[device] = streams_for(device)
        return self._streams[device]


def _watch(posted: Sequence[RecordedWork]) -> None:
    """Watch the posted works. Call with no lock held: if an operation has already ended, user callbacks run here."""
    for work in posted:
        work.watch()


def _check(tensor: torch.Tensor, op: ReduceOp.RedOpType, codec: Codec | None) -> None:
    if codec is not None and (op not in (ReduceOp.SUM, ReduceOp.AVG) or not tensor.is_floating_point()):
        raise ValueError(
            f"a quantised {op.name if op in NEUTRAL else op} of {tensor.dtype} is not supported: "
            "only sums and averages of floating-point tensors can be quantised"
        )
    if op not in NEUTRAL:
        known = ", ".join(supported.name for supported in NEUTRAL)
        raise ValueError(
            f"reduce_op is {op}, which cannot be retried after a group fails: use one of {known}"
        )
    if tensor.dtype not in REDUCIBLE_DTYPES:
        raise ValueError(
            f"the tensor is {tensor.dtype}, which not every backend can reduce: cast it to a common dtype such as float32 or int64"
        )
    floating = tensor.is_floating_point()
    if op == ReduceOp.AVG and not floating:
        raise ValueError(
            f"the average of {tensor.dtype} cannot be stored as {tensor.dtype}: use a sum, or a floating-point tensor"
        )
    if op in _BITWISE and floating:
        raise ValueError(f"reduce_op is {op.name} on {tensor.dtype}: this operation needs an integer tensor")
    if tensor.layout != torch.strided:
        raise ValueError(f"the tensor is {tensor.layout}: only dense tensors can be reduced")
