"""Reduces the gradients of a step over the replicas, overlapped with the backward.

A step passes through ``GradientReducer`` in this order, which is also that of the class's first sections:

1. ``begin`` saves the model's buffers, and starts a *round*: one attempt to post all buckets on one communicator.
2. In the backward, each gradient's hook (``_on_gradient``) usually only appends to a list. Once a bucket may be full,
   ``_post_full_buckets`` counts the list, and ``_launch`` packs the bucket and starts its all-reduce.
3. ``post`` launches the rest, and returns the operations. After a failure or a stale round, it posts everything again.
   It also waits for the examination of the gradients, which ``examine_ahead`` may have queued.
4. After the vote, ``write_back`` replaces ``.grad`` by the average, or ``discard`` undoes the step.

A GPU idles from that wait until ``write_back``, so the work for each tensor is done before the wait.
"""

from __future__ import annotations

import functools
import hashlib
import logging
import math
import sys
import threading
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from enum import Enum, auto
from operator import is_
from typing import Any, Literal, NamedTuple, TypedDict

import torch
from torch import nn
from torch.nn import Parameter

from torchft_plus.core.communicators.base import Communicator, Operation
from torchft_plus.core.config import conflicts
from torchft_plus.core.process.allocator import keep_freed_blocks
from torchft_plus.core.reduce.backward import current_task
from torchft_plus.core.reduce.bucket_order import BucketOrder
from torchft_plus.core.reduce.codec import Codec
from torchft_plus.core.reduce.contribution import BufferRole, Contribution, GradientHandling
from torchft_plus.core.reduce.exact import ExactBucket
from torchft_plus.core.reduce.finite import Examination, Extent, Measures, measure, norm_of
from torchft_plus.core.reduce.late_changes import LateChanges
from torchft_plus.core.reduce.launch_gate import AfterBackward, LaunchGate
from torchft_plus.core.reduce.layout import (
    DEFAULT_BUCKET_BYTES,
    FIRST_BUCKET_BYTES,
    Bucket,
    plan,
    with_optional,
)
from torchft_plus.core.reduce.local_tensors import (
    GradientList,
    by_kind,
    gradient_entry,
    gradient_of,
    local_part,
    may_be_averaged,
    set_gradient,
)
from torchft_plus.core.reduce.model_buffers import BufferPlace, FrontEndBuffers, ModelBuffers
from torchft_plus.core.reduce.readback import Readback
from torchft_plus.core.reduce.readiness import Readiness
from torchft_plus.core.reduce.reduction import AttachedReduction, Posted
from torchft_plus.core.reduce.scale import average_factor, contribution_factor
from torchft_plus.core.reduce.sharded import GroupShards, ShardedBucket
from torchft_plus.core.reduce.staging import (
    CompressedBucket,
    StagedBucket,
    Unpacking,
    read_absent,
    scale_in_place,
)
from torchft_plus.core.reduce.streams import streams_for

logger = logging.getLogger(__name__)


class WireOptions(TypedDict):
    """The arguments of ``GradientReducer`` that a run file can set (``Manager.wire_options``)."""

    bucket_bytes: int
    codec: Codec | None
    after_backward: AfterBackward
    exact: bool


class PostingState(Enum):
    """Whether what was posted in this round is still valid. ``_restart_round`` returns to ``CURRENT``."""

    CURRENT = auto()
    STALE = auto()
    """A gradient changed after its bucket was posted."""
    WITHDRAWN = auto()
    """The next ``post`` starts again at the first bucket, even on the same communicator."""


class _PlannedWrite(NamedTuple):
    """What ``write_back`` has to do, as found before the vote."""

    gradients: list[torch.Tensor | None]
    """Each parameter's ``.grad`` at that time. The plan is void if one has been replaced."""
    run: Callable[[float], None]
    """Takes the factor."""


class GradientReducer:
    """The ``Reduction`` of a model's gradients.

    Local gradients (local shards, for DTensors) are packed into flat buckets and summed over the replicas. Hooks count
    the gradients, and launch full buckets in a fixed order. ``post`` launches the rest. ``.grad`` keeps the local
    gradient until the step is committed, so that everything can be posted again after a failure. Most hooks only append
    to a list, which is counted once it is long enough to fill the next bucket.

    A presence flag is reduced with each gradient. A gradient that no replica had stays None everywhere; one that any
    replica had exists everywhere afterwards. Frozen parameters cost nothing until they are unfrozen (see
    ``BucketOrder``).

    Args:
        parameters: names and parameters in registration order, the same on every replica. Repeated (tied) parameters
            are skipped, as are frozen ones whose gradient dtype cannot be averaged.
        bucket_bytes: size of a bucket.
        first_bucket_bytes: size of the first bucket.
        check_finite: check the local gradients for infinities and NaNs. That costs one pass over them, except for
            "sample" on a CPU, which costs almost nothing.
        buffers: buffers that a forward changes and that are reduced with the step.
        local_buffers: buffers that a forward changes and that stay local. They are only rolled back if the step is
            refused.
        module: the module that owns ``buffers``. Pass it to detect persistent buffers that are added later.
        before_gradient: called with the index and the parameter before a gradient is counted, on the thread that
            accumulates it. Its exceptions propagate out of the backward. If it returns True, it may be skipped until a
            gradient of another graph task arrives.
        codec: compress the gradients, for example with ``codec.codec("int8")``. Staging is then float32. Counts,
            weights and buffers stay exact. A lone replica sends nothing, so its gradient is unchanged.
        error_feedback: add the codec's rounding error from the last committed step to each step's gradients. Needs
            memory for one float32 copy of the gradients, and for two while a step is reduced.
        late_changes: detect code that changes a gradient after its hook, and from then on post only at the end of the
            backward. Always on with ``module``. Without either, the caller must call ``hold`` if such code may exist.
        after_backward: with "always", hooks only count, and buckets are posted at the end of the backward. "auto" does so
            on a communicator that shares GPU queues with the trainer, or if the ranks could not launch in one order
            (see ``launch_gate``).
        exact: reduce the sums that ``add_exactly`` has collected, in place of ``.grad``. Their bits do not depend on
            which replica has added what. Nothing is posted before ``post``.

    Raises:
        ValueError: there is nothing to reduce, a tensor's dtype cannot be reduced, ``error_feedback`` is set without
            a codec, or ``exact`` with a codec or with local buffers.
    """

    def __init__(
        self,
        parameters: Sequence[tuple[str, Parameter]],
        *,
        bucket_bytes: int = DEFAULT_BUCKET_BYTES,
        first_bucket_bytes: int = FIRST_BUCKET_BYTES,
        check_finite: bool | Literal["sample"] = False,
        buffers: Sequence[BufferPlace] = (),
        local_buffers: Sequence[BufferPlace] = (),
        module: nn.Module | None = None,
        codec: Codec | None = None,
        error_feedback: bool = False,
        before_gradient: Callable[[int, torch.Tensor], bool | None] | None = None,
        late_changes: bool = False,
        after_backward: AfterBackward = "auto",
        exact: bool = False,
    ) -> None:
        _check_options(exact, codec, error_feedback, local_buffers)
        distinct = _distinct(parameters)
        trainable = [(name, parameter) for name, parameter in distinct if parameter.requires_grad]
        frozen = [
            (name, parameter)
            for name, parameter in distinct
            if not parameter.requires_grad and may_be_averaged(parameter)
        ]
        if not trainable:
            raise ValueError("no trainable parameter was given: pass the same parameters as to the optimizer")
        # A parameter's *index* is its position in this list, which never changes.
        self._parameters = trainable + frozen
        self._tensors = [parameter for _, parameter in self._parameters]
        entries = [gradient_entry(name, parameter) for name, parameter in self._parameters]
        # The dtype of each gradient, by index. With a codec, the buckets have another one.
        self._dtypes = [entry.dtype for entry in entries]
        if codec is not None:
            entries = [replace(entry, dtype=torch.float32) for entry in entries]
        self._layout = with_optional(
            plan(entries[: len(trainable)], bucket_bytes, first_bucket_bytes),
            plan(entries[len(trainable) :], bucket_bytes, bucket_bytes),
        )
        self._codec = codec
        self._exact = exact
        self._error_feedback = error_feedback
        self.check_finite: bool | Literal["sample"] = check_finite
        self._after_backward: AfterBackward = after_backward
        self.contribution = Contribution()
        """What the training loop has decided about this rank's part."""
        # Hooks run on autograd's threads, and ``post`` may run on the thread that retries a broken round.
        self._lock = threading.Lock()
        device = self._device_of(0)
        self._is_on_cpu = device.type == "cpu"
        if self._is_on_cpu:
            keep_freed_blocks()
        self._streams = streams_for(device)
        self._gate = LaunchGate(device, after_backward, has_stages=codec is not None)
        # The staging of each bucket. Like ``_members`` and ``_lists``, it is indexed by the bucket's number in
        # ``_layout``, and not by its place in ``_order``.
        self._buckets = [self._new_staging(bucket) for bucket in self._layout.buckets]
        # The other slots hold no parameter: they request the optional buckets.
        parameter_slots = [
            [slot for slot in planned.slots if slot.index < len(entries)] for planned in self._layout.buckets
        ]
        # The indices of each bucket's parameters.
        self._members = [[slot.index for slot in slots] for slots in parameter_slots]
        self._lists = [
            GradientList([self._parameters[slot.index] for slot in slots], [slot.shape for slot in slots])
            for slots in parameter_slots
        ]
        self._readiness = Readiness(self._layout.bucket_of, len(self._buckets))
        self._buffers = ModelBuffers(buffers, local_buffers, module)
        self._further_buffers = FrontEndBuffers()
        self._predecessor: AttachedReduction | None = None
        self._before_gradient = before_gradient
        self._norms: Extent = None
        self.module = module
        # The ids of the parameters that the module has dropped. Only ``note_replaced`` sets them.
        self._replaced: set[int] = set()
        # Set if the buckets that every step posts are summed within the group first. Optional buckets never are.
        self._shards: GroupShards | None = None

        # The step.
        # True from ``begin`` until ``write_back`` or ``discard``. While it is true, the values that the buffers had
        # before the step are saved.
        self._in_step = False
        # Set by ``begin`` and ``reweigh``, which both make everything be posted again.
        # With 0, this rank contributes zeros.
        self._weight = 1.0
        # Only ``set_scale`` changes it.
        self._scale_exponent = 0
        # More micro-batches follow, so neither hooks nor ``flush`` post. ``post`` still does. Only ``hold`` changes it.
        self._held = False

        # The round. ``_restart_round`` resets all of these together.
        # The first ``_order.posted`` buckets of ``_order`` are posted on it. If it is None, nothing is posted.
        self._communicator: Communicator | None = None
        self._order = BucketOrder(self._layout)
        self._round = PostingState.CURRENT
        # None until ``post`` has posted the model's buffers, which follow the last bucket.
        self._buffer_operations: tuple[Operation, ...] | None = None
        # What a launch from a hook or from ``flush`` has raised. While it is set, neither launches, and ``post`` raises it.
        self._hook_failure: Exception | None = None
        self._planned: _PlannedWrite | None = None

        # The measures of this step's buckets as they were last packed, by their number.
        self._measures: dict[int, Measures] = {}
        # The examination of the gradients. None until it is queued, and again whenever they or the weight may have changed.
        self._examination: Examination | None = None

        # The hooks.
        self._current_stream = self._streams.current
        # The autograd graph task and the stream of the last gradient. Further gradients from there skip
        # ``_on_first_gradient``. With a task of None, none does.
        self._task: int | None = None
        self._stream = 0
        # ``_before_gradient`` if it must see each gradient of ``_task``, and otherwise None.
        self._for_each = before_gradient
        # The indices of the parameters whose hooks have fired and are not counted yet. Hooks append without the lock,
        # so ``_count`` removes only the entries that it has read.
        self._arrived: list[int] = []
        # The length of ``_arrived`` at which a hook must count. A value that is too low only costs time, so it is set
        # to 0 when the conditions for posting change.
        self._due = 0

        # The last committed step. Only ``write_back`` sets these.
        self.share = 1.0
        """The factor that the last step's results still need. A lone group skips weighting, but its ranks' weights may differ."""
        # Turns the gathered sums into averages. None for a lone group.
        self._gathered_scale: float | None = None
        self._total_weight = 1.0

        hooks = [
            _add_hook(parameter, functools.partial(self._on_gradient, index))
            for index, (_, parameter) in enumerate(self._parameters)
        ]
        self._late: LateChanges | None = None
        if late_changes or module is not None:
            self._late = LateChanges(self._tensors, hooks)
        logger.info(
            "gradients are averaged in %d buckets; their staging buffers take %d bytes on %s",
            len(self._buckets),
            self._layout.size_bytes + self._buffers.layout.size_bytes,
            device,
        )

    # --- 1. the step begins ---

    def begin(self, communicator: Communicator | None, weight: float) -> None:
        """Start a step. Within a step, change the weight, so that everything is posted again."""
        with self._lock:
            if not self._in_step:
                self._gate.cancel()
                self._buffers.save()
                self._further_buffers.step_begins()
                self._drop_exact_sums()
            self._in_step = True
            self._weight = weight
            self._invalidate_shards()
            self._forget_gradients()
            self._streams.produced()
            self._restart_round(communicator)

    def set_scale(self, exponent: int) -> None:
        """See ``Reduction``."""
        with self._lock:
            self._scale_exponent = exponent

    def hold(self, held: bool) -> None:
        """Set whether more micro-batches follow. While they do, hooks only count."""
        self._held = held
        self._due = 0

    def _restart_round(self, communicator: Communicator | None) -> None:
        """Begin a round on ``communicator``, in which nothing is posted yet."""
        self._order.restart(communicator)
        if self._communicator is not None:
            self._examination = None  # It may be that of buckets which have become stale.
        self._communicator = communicator
        self._due = 0
        if self._late is not None:
            self._late.forget_posted()
        self._round = PostingState.CURRENT
        self._buffer_operations = None
        self._hook_failure = None
        self._planned = None

    def _forget_gradients(self) -> None:
        """Count this step's gradients from zero again. ``.grad`` is left alone."""
        self._arrived.clear()
        self._measures.clear()
        self._forget_results()
        self._due = 0
        self._readiness.begin()
        if self._late is not None:
            self._late.forget()

    def _forget_results(self) -> None:
        """Forget what was derived from the complete gradients, and keep none of them alive."""
        self._examination = None
        self._planned = None

    # --- 2. the backward: hooks count the gradients, and launch full buckets ---

    def _on_gradient(self, index: int, parameter: torch.Tensor) -> None:
        """Record that a gradient was accumulated. This is each parameter's hook, and runs on any thread.

        The backward evicts Python from the caches, so the usual path calls no other Python function.
        """
        if current_task() != self._task or self._current_stream() != self._stream:
            if not self._on_first_gradient(index, parameter):
                return
        elif self._for_each is not None:
            self._for_each(index, parameter)
        self._arrived.append(index)
        if len(self._arrived) >= self._due:
            self._post_full_buckets(index)

    def _on_first_gradient(self, index: int, parameter: torch.Tensor) -> bool:
        """Handle the first gradient from a graph task and stream, and return whether it belongs to a step."""
        self._task = None
        if self.contribution.handling is GradientHandling.IGNORED or self._streams.capturing():
            return False
        may_skip_callback = self._before_gradient is None or self._before_gradient(index, parameter) is True
        with self._lock:
            self._streams.produced()
            self._for_each = None if may_skip_callback else self._before_gradient
            self._stream = self._current_stream()
            self._due = 0
            task = current_task()
            self._task = None if task == -1 else task  # -1 means that no backward is running.
        return True

    def _post_full_buckets(self, index: int) -> None:
        """Count the gradients that have arrived, post the full buckets, and set when a hook must count again.

        Posting must not raise here, or the backward would lose gradients.
        """
        with self._lock:
            self._count()
            order = self._order
            missing = self._readiness.missing
            late = self._late
            if late is not None and late.thorough:
                late.fired(index)
            if not self._held:
                self._gate.watch()
            if self._overlaps() and self._may_launch() and not self._streams.capturing():
                for place in range(order.posted, order.first_unready(missing)):
                    if late is not None and not late.may_post(self._members[order.buckets[place]]):
                        break
                    if not self._guarded_launch(place + 1):
                        break
                self._gate.await_launches()
            if late is not None and late.thorough:
                self._due = 0  # ``late`` must see every gradient.
            elif self._overlaps() and self._has_peers() and not order.is_complete():
                self._due = missing[order.buckets[order.posted]]  # The next bucket cannot be full earlier.
            else:
                self._due = sys.maxsize  # No hook can post, so the count can wait.

    def flush(self) -> None:
        """Post all buckets at the end of a backward, unless more backwards are expected in this step."""
        with self._lock:
            self._count()
            self._check_late_changes()
            if not self._held and self._readiness.as_often_as_learned() and self._may_launch():
                self._guarded_launch(len(self._order.buckets))

    def _count(self) -> None:
        """Count the gradients that have arrived. Call before posting: one that is counted after its bucket makes it stale."""
        arrived = self._arrived[:]
        if not arrived:
            return
        del self._arrived[: len(arrived)]
        self._forget_results()
        places = self._order.places
        posted = self._order.posted
        fired = self._readiness.fired(arrived)
        self._invalidate_shards(fired)
        # A bucket without a place is inactive, and ``post`` requests it.
        if any(places.get(bucket, posted) < posted for bucket in fired):
            self._outdate_round()
            if self._late is not None:
                self._late.forget_posted()

    def _overlaps(self) -> bool:
        """Return whether a hook may post a bucket while the backward is still running."""
        changes_late = self._late is not None and self._late.found
        if self._held or self._after_backward == "always" or changes_late:
            return False
        shares_queues = self._communicator is not None and self._communicator.shares_queues
        if shares_queues and self._after_backward == "auto":
            return False
        return self._gate.is_open(self._communicator)

    def _may_launch(self) -> bool:
        """Return whether there are peers to post to, and it is this reduction's turn."""
        is_next = self._predecessor is None or self._predecessor.is_posted()
        return is_next and self._hook_failure is None and self._has_peers() and not self._exact

    def _has_peers(self) -> bool:
        """Return whether the communicator is intact, and there are other groups or ranks to sum with."""
        communicator = self._communicator
        if communicator is None or communicator.error is not None:
            return False
        # A lone predecessor counts as posted, but the scatters of all reducers need one order.
        return not _alone(communicator) or (self._shards is not None and self._predecessor is None)

    def _guarded_launch(self, end: int) -> bool:
        """Call ``_launch``, and return whether it succeeded. An exception is kept for ``post``."""
        try:
            self._launch(end)
        except Exception as error:  # noqa: BLE001 - re-raised by post(), on the training thread
            self._hook_failure = error
        return self._hook_failure is None

    def _launch(self, end: int) -> None:
        """Pack and post the buckets up to ``end``, in their order."""
        communicator = self._communicator
        assert communicator is not None
        while self._order.posted < end:
            bucket = self._order.buckets[self._order.posted]
            staged = self._buckets[bucket]
            if self._shards is not None and isinstance(staged, ShardedBucket):
                self._scatter(bucket)
                self._shards.offer(staged, communicator, self._scale_exponent)
            elif communicator.error is not None:
                staged.refuse(communicator.error)
                self._measures.pop(bucket, None)
            else:
                with torch.no_grad(), self._streams.packing(self._streams.producers()):
                    divisor = 1 / contribution_factor(1.0, communicator.spec.world_size, self._scale_exponent)
                    if isinstance(staged, CompressedBucket):
                        staged.divide_by(divisor)
                    self._pack(bucket, self._factor(communicator), divisor)
                    staged.post(communicator)
            self._order.posted += 1

    def _pack(self, bucket: int, factor: float, divisor: float) -> None:
        """Pack ``factor`` times the gradients, which is the weighted gradients divided by ``divisor``."""
        staged = self._buckets[bucket]
        staged.pack(self._gradients(bucket), factor)
        if self._examines() and self._weight and self._examination is None:
            self._measures[bucket] = staged.measure(self._checked(), self._norms, divisor / self._weight)
        else:
            self._measures.pop(bucket, None)

    def _gradients(self, bucket: int) -> list[torch.Tensor | None]:
        """Return what to pack into each slot of ``bucket``, or an empty list if this rank contributes zeros."""
        if self._weight == 0:
            return []
        gradients = self._lists[bucket].read()
        layout = self._layout
        if bucket == layout.always - 1:  # The last bucket of a round carries the requests.
            optional = range(layout.always, len(layout.buckets))
            gradients += [
                self._request(optional_bucket, self._buckets[bucket]) for optional_bucket in optional
            ]
        return gradients

    def _factor(self, communicator: Communicator) -> float:
        """Return this rank's weight, scaled down so that the sum cannot overflow if the average fits."""
        return contribution_factor(
            self._gradient_weight(), communicator.spec.world_size, self._scale_exponent
        )

    def _gradient_weight(self) -> float:
        """Return the factor that turns ``.grad`` into this rank's weighted sum."""
        unit = self.contribution.unit
        return unit if unit is not None and self._weight else self._weight

    # --- 3. the inputs are complete: the rest is posted ---

    def post(self, communicator: Communicator) -> Posted:
        """Post what the hooks have not posted on ``communicator``. Post everything if it is new, or after ``retry``.

        Raises:
            ValueError: a gradient cannot be reduced (sparse, or in another layout than its parameter).
        """
        with self._lock:
            if self._hook_failure is not None:
                raise self._hook_failure
            if self._predecessor is not None:
                self._predecessor.post(communicator)
            self._prepare_round(communicator)
            if self._sends_nothing(communicator):
                return self._post_within_group()
            self._launch(len(self._order.buckets))
            if self._buffer_operations is None:
                self._buffer_operations = self._post_buffers(communicator)
            bucket_operations = [staged.operation for staged in self._round_buckets()]
            operations = (*bucket_operations, *self._buffer_operations)
            stale = self._is_stale()
            finite, norm = self._examine()
            return Posted(operations, stale, finite, norm)

    def _prepare_round(self, communicator: Communicator) -> None:
        """Count the last gradients, restart the round unless it can continue on ``communicator``, and learn from the backward."""
        self._count()
        if self._shards is not None:
            self._shards.raise_if_failed()
            self._check_late_changes()  # What was scattered outlasts the restart below.
        if communicator is not self._communicator or self._round is PostingState.WITHDRAWN:
            self._restart_round(communicator)
        self._check_late_changes()
        self._readiness.learn()
        self._gate.learn()
        self._streams.produced()

    def _post_within_group(self) -> Posted:
        """Complete the round of a lone group, which posts only the sum among its own ranks, if there is one."""
        operations: tuple[Operation, ...] = ()
        stale = False
        if self._shards is not None:
            self._launch(len(self._order.buckets))
            operations = tuple(staged.operation for staged in self._round_buckets())
            stale = self._shards.stale
        finite, norm = self._examine()
        return Posted(operations, stale, finite, norm)

    def _post_buffers(self, communicator: Communicator) -> tuple[Operation, ...]:
        """Post the model's buffers, and then those of the front end."""
        with self._streams.packing(self._streams.producers()):
            factor = self._buffer_factor(communicator)
            persistent = self._buffers.post(communicator, factor)
            further = self._further_buffers.post(communicator, factor, contributes=self._weight > 0)
            return persistent + further

    def _buffer_factor(self, communicator: Communicator) -> float:
        """Return the factor for this rank's buffers. If one group sends them to all, it is 1 there and 0 elsewhere."""
        role = self.contribution.buffers
        if role is not BufferRole.AVERAGED:
            is_sender = role is BufferRole.SENT and self._weight > 0
            return 1.0 if is_sender else 0.0
        return contribution_factor(self._weight, communicator.spec.world_size, self._scale_exponent)

    def _is_stale(self) -> bool:
        """Return whether the round must be repeated, because what was posted is not all that this rank has now."""
        if self._round is PostingState.STALE:
            return True
        # A parameter was unfrozen, and the next round must include its bucket.
        if any(map(self._has_gradient_in, self._order.inactive())):
            return True
        if self._shards is not None and self._shards.stale:
            return True
        return self._weight > 0 and self._further_buffers.is_stale()

    def _round_buckets(self) -> list[StagedBucket]:
        """Return the buckets of this round, in their order."""
        return [self._buckets[bucket] for bucket in self._order.buckets]

    def _sends_nothing(self, communicator: Communicator) -> bool:
        """Return whether ``.grad`` is the result already. Exact sums take the same path with and without peers."""
        return _alone(communicator) and not self._exact

    # --- 4. after the vote ---

    @torch.no_grad()
    def write_back(self, total_weight: float) -> None:
        """Replace local gradients and buffers by the averages. A parameter gets a gradient if any replica had one."""
        planned = self._take_planned_write()
        self._in_step = False
        self.share = 1.0
        self._gate.committed(self._communicator)
        self._gathered_scale = None
        self._total_weight = total_weight
        if self._communicator is None or self._sends_nothing(self._communicator):
            # Nothing was sent, so ``.grad`` still holds the local gradient.
            if (unit := self.contribution.unit) is None:
                self.share = self._weight / total_weight
            elif unit != total_weight:
                (planned or self.scale_gradients)(unit / total_weight)
            return
        scale = average_factor(total_weight, self._communicator.spec.world_size, self._scale_exponent)
        if self._exact:
            scale = 1 / total_weight
        self._gathered_scale = scale
        if planned is not None:
            self._streams.produced()
            planned(scale)
        elif self._shards is None:
            self._write_gradients(self._order.buckets, scale)
        else:  # ``_write_gathered`` writes the sharded buckets, once the ranks have gathered them.
            self._write_gradients(sorted(self._order.activated), scale)
        buffer_scale = scale if self.contribution.buffers is BufferRole.AVERAGED else 1.0
        self._buffers.write_back(buffer_scale)
        if self._weight == 0:  # Its forward has had a batch that does not count.
            self._further_buffers.restore()
        self._further_buffers.write_back(buffer_scale)
        if self._exact:
            self._drop_exact_sums()
            for buffer in filter(torch.is_floating_point, self._buffers.reduced()):
                buffer.add_(0.0)  # The zeros of other replicas, if there are any, turn -0.0 into 0.0.

    def _write_gradients(self, buckets: Sequence[int], scale: float) -> None:
        """Set the gradients of ``buckets`` to ``scale`` times their sums."""
        self._streams.produced()
        # The training stream may have much queued, which the host need not wait for.
        with self._streams.packing([]):
            all_absent = read_absent([self._buckets[bucket] for bucket in buckets])
        parts: list[tuple[StagedBucket, list[torch.Tensor | None]]] = []
        for bucket, absent in zip(buckets, all_absent, strict=True):
            staged = self._buckets[bucket]
            listed = self._lists[bucket]
            gradients = listed.read(again=self._weight > 0)
            # A gradient that no replica had becomes None.
            for place in absent:
                if place < len(gradients):  # The slots beyond these are requests.
                    _, parameter = listed.named[place]
                    parameter.grad = None
                    gradients[place] = None
            # A gradient that only other replicas had needs a new tensor. ``Unpacking`` overwrites the existing ones.
            only_elsewhere = [
                place for place, gradient in enumerate(gradients) if gradient is None and place not in absent
            ]
            for place in only_elsewhere:
                _, parameter = listed.named[place]
                dtype = self._dtypes[self._members[bucket][place]]
                set_gradient(parameter, (staged.views()[place] * scale).to(dtype))
            parts.append(_with_request_slots(staged, gradients))
            if isinstance(staged, CompressedBucket):
                staged.commit()
        Unpacking(parts).run(scale)

    def _plan_write(self) -> None:
        """Do the part of ``write_back`` that needs no result. That is possible unless a gradient is missing."""
        communicator = self._communicator
        if self._planned is not None or communicator is None or self._is_on_cpu:
            return
        if self._sends_nothing(communicator):
            if self.contribution.unit in (None, self._weight):
                return  # ``.grad`` is the mean already, unless the weights of the group's ranks differ.
            run = functools.partial(scale_in_place, by_kind(self._local_gradients()))
        else:
            is_plain = self._shards is None and self._codec is None and not self._exact
            if not (is_plain and self._order.is_complete() and all(map(self._had_all, self._order.buckets))):
                return
            parts = [
                _with_request_slots(self._buckets[bucket], self._lists[bucket].read(again=True))
                for bucket in self._order.buckets
            ]
            run = Unpacking(parts).run
        self._planned = _PlannedWrite(list(map(gradient_of, self._tensors)), run)

    def _had_all(self, bucket: int) -> bool:
        """Return whether this replica has contributed every gradient of ``bucket``, and still has them."""
        staged = self._buckets[bucket]
        is_sent = staged.operation.error is None and staged.packed == len(self._members[bucket])
        return is_sent and self._lists[bucket].all()

    def _take_planned_write(self) -> Callable[[float], None] | None:
        """Return the planned write if it is still valid, and forget it."""
        planned = self._planned
        self._forget_results()
        if planned is None or not all(map(is_, map(gradient_of, self._tensors), planned.gradients)):
            return None
        return planned.run

    @torch.no_grad()
    def discard(self) -> None:
        """Zero the local gradients, and roll the buffers back to their values before the step.

        Gradients are not set to None, because the script's code between the backward and the optimizer's step still
        runs, and ``clip_grad_value_`` and ``GradScaler.step`` raise if no parameter has a gradient.
        """
        if self._in_step:
            self.restore_buffers()
        self._in_step = False
        self._forget_results()
        self._invalidate_shards()
        self._drop_exact_sums()
        for _, parameter in self._parameters:
            if parameter.grad is not None:
                parameter.grad.zero_()

    def restore_buffers(self) -> None:
        """Give the buffers the values that they had when the step began."""
        self._buffers.restore()
        self._further_buffers.restore()

    @torch.no_grad()
    def scale_gradients(self, factor: float) -> None:
        """Multiply the local gradients by ``factor``."""
        self._examination = None
        scale_in_place(by_kind(self._local_gradients()), factor)

    def _local_gradients(self) -> list[torch.Tensor]:
        """Return the local part of each gradient that exists."""
        return [gradient for listed in self._lists for gradient in listed.read() if gradient is not None]

    # --- repeating a round ---

    def retry(self) -> None:
        """Make the next ``post`` post everything again, plus the optional buckets that replicas requested in this round."""
        with self._lock:
            self._round = PostingState.WITHDRAWN
            self._forget_results()
            self._activate_requested()
            self._further_buffers.retry()
            if self._shards is not None:
                self._shards.next_round()

    def reweigh(self, weight: float) -> None:
        """Change the weight for a new quorum. Unlike ``begin``, keep track of the gradients that have arrived."""
        with self._lock:
            self._weight = weight
            self._round = PostingState.WITHDRAWN
            self._forget_results()

    def inputs_changed(self) -> None:
        """Mark what was posted as stale, because the script has dropped this step's gradients and computes new ones."""
        with self._lock:
            self._outdate_round()
            self._invalidate_shards()
            self._forget_gradients()

    def _check_late_changes(self) -> None:
        """At the end of a backward, mark what the hooks have posted as stale if a gradient has changed since its hook."""
        if self._late is not None and self._late.check(counts=self._weight > 0):
            self._forget_results()
            self._outdate_round()
            self._invalidate_shards()

    def _outdate_round(self) -> None:
        """Mark the round as stale, if it has posted something and is not withdrawn anyway."""
        if self._round is PostingState.CURRENT and self._order.posted > 0:
            self._round = PostingState.STALE

    # --- finite check and norm ---

    def measure_norms(self, values: Extent) -> None:
        """Post the gradient's norm from now on, computed from these values.

        On a GPU it is read together with the result of ``check_finite``. Without that, the host would have to wait.
        """
        self._norms = values if self.check_finite or self._device_of(0).type == "cpu" else None

    def stop_finite_check(self) -> None:
        """Let non-finite gradients through from now on, because the script handles them."""
        self.check_finite = False
        self._examination = None

    def _examines(self) -> bool:
        return bool(self.check_finite or self._norms)

    def _checked(self) -> Extent:
        """Return the values that must be finite."""
        return "all" if self.check_finite is True else self.check_finite or None

    def _examine(self) -> tuple[bool, float]:
        """Return whether the gradients are finite, and the norm of their mean. Reductions that follow this one ask again."""
        readback = Readback()
        self._queue_examination(readback)
        readback.queue()
        self._plan_write()
        if self._examination is None:
            return True, 0.0
        finite, norm = self._examination.result()
        # Without ``check_finite``, an overflow is for a ``GradScaler``, and is no spike.
        is_reported = self._norms and self._weight and (self.check_finite or math.isfinite(norm))
        return finite, norm if is_reported else 0.0

    def _examine_ahead(self, readback: Readback) -> None:
        """Do what ``post`` would do before its wait, except for launching. See ``examine_ahead``."""
        with self._lock:
            # A CPU has nothing to wait for, and exact sums are examined only as they are packed.
            if self._is_on_cpu or self._exact or not self._weight:
                return
            self._count()
            self._check_late_changes()
            self._streams.produced()
            self._queue_examination(readback)
            self._plan_write()

    def _queue_examination(self, readback: Readback) -> None:
        """Set ``_examination`` if there is something to examine, unless it is set. ``readback`` will read it."""
        if self._examination is not None or not self._examines():
            return
        communicator = self._communicator
        is_alone = communicator is not None and self._sends_nothing(communicator)
        if not (self._weight or is_alone):
            return
        buckets = self._order.buckets
        if self._order.is_complete() and all(map(self._measures.__contains__, buckets)):
            measures = Measures()
            for bucket in buckets:
                measures.include(self._measures[bucket])
        else:
            to_mean = self._gradient_weight() / self._weight if self._weight else 1.0
            with self._streams.packing(self._streams.producers()):
                measures = measure(self._local_gradients(), self._checked(), self._norms, to_mean)
        checked = self._local_gradients if self.check_finite else None
        self._examination = Examination(measures, readback, checked)

    # --- optional buckets, for parameters that are unfrozen later: see ``BucketOrder`` ---

    def _request(self, bucket: int, staged: StagedBucket) -> torch.Tensor | None:
        """Return the content of the slot that requests the optional ``bucket``, or None for no request."""
        if bucket in self._order.activated or not self._has_gradient_in(bucket):
            return None
        return torch.ones(1, dtype=staged.bucket.dtype, device=self._device_of(staged.bucket.slots[0].index))

    def _has_gradient_in(self, bucket: int) -> bool:
        """Return whether this replica contributes a gradient in ``bucket``."""
        return self._weight > 0 and self._lists[bucket].any()

    def _activate_requested(self) -> None:
        """Activate the buckets that were requested in the finished round. All replicas read the same requests."""
        communicator = self._communicator
        last = self._buckets[self._layout.always - 1]
        if not self._layout.optional or communicator is None:
            return
        if self._sends_nothing(communicator) or not self._order.is_complete():
            return  # No requests were posted.
        if last.operation.poll() and last.operation.error is None:
            self._order.activate(last.flags()[-self._layout.optional :].tolist())

    # --- order among the reductions on one communicator ---

    def follow(self, predecessor: AttachedReduction) -> None:
        """Post nothing of a step before ``predecessor`` has posted everything of it: see ``AttachedReduction``."""
        self._predecessor = predecessor

    def is_posted(self) -> bool:
        """Return whether everything of this step has been posted."""
        if self._communicator is not None and self._sends_nothing(self._communicator):
            return True
        return self._order.is_complete() and self._buffer_operations is not None

    def may_post(self) -> bool:
        """Return whether this step's inputs are ready: it has had a backward, or there will be none (weight 0)."""
        return self._weight == 0 or self._readiness.any_fired()

    def has_posted(self) -> bool:
        """Return whether something of this step was posted on its communicator."""
        return self._in_step and (self._order.posted > 0 or self._buffer_operations is not None)

    def has_inputs(self) -> bool:
        """Return whether a gradient was accumulated in this step."""
        return self._in_step and self._readiness.any_fired()

    # --- the sum within a group of replicated ranks: see the ``sharded`` module ---

    def _shardable(self) -> list[Parameter]:
        """Return the parameters whose gradients ``_shard`` would cover. Empty with a codec or exact sums."""
        if self._exact or self._codec is not None:
            return []
        return [parameter for listed in self._lists[: self._layout.always] for _, parameter in listed.named]

    def _shard(self, shards: GroupShards) -> None:
        """Sum within the group first. Call before the first step. ``_write_gathered`` then completes ``write_back``."""
        self._shards = shards
        always = self._layout.always
        self._buckets[:always] = map(shards.add, self._layout.buckets[:always])
        self._gate = LaunchGate(self._device_of(0), self._after_backward, has_stages=True)
        if self._after_backward == "always":
            shards.serialize()

    def _scatter(self, bucket: int) -> None:
        """Pack ``bucket`` and start its sum within the group, unless that has been done."""
        shards = self._shards
        staged = self._buckets[bucket]
        assert shards is not None and isinstance(staged, ShardedBucket)
        weight = self._gradient_weight()
        if not shards.has_scattered(staged):
            with torch.no_grad(), self._streams.packing(self._streams.producers()):
                self._pack(bucket, float(weight > 0), weight)
                shards.scatter(staged, weight)
        shards.stale |= weight != shards.weight  # It was scattered with another weight.

    def _scatter_rest(self) -> None:
        """Scatter the complete gradients although there is no communicator, because the other ranks may have done so."""
        with self._lock:
            self._count()
            self._check_late_changes()
            self._streams.produced()
            for bucket in range(self._layout.always):
                self._scatter(bucket)

    @torch.no_grad()
    def _write_gathered(self) -> None:
        """Complete ``write_back`` for the sharded buckets, which the group's ranks have gathered."""
        assert self._shards is not None
        scale = self._gathered_scale or self._shards.heaviest / self._total_weight
        self._write_gradients(range(self._layout.always), scale)

    def _invalidate_shards(self, buckets: Iterable[int] = (0,)) -> None:
        """Mark the round as stale if one of ``buckets`` was scattered, by default the first."""
        if self._shards is not None and any(
            self._shards.has_scattered(self._buckets[bucket]) for bucket in buckets
        ):
            self._shards.stale = True

    # --- exact sums ---

    @torch.no_grad()
    def add_exactly(self, factor: float) -> list[torch.Tensor]:
        """With ``exact``, add ``factor`` times the local gradients to the step's sums, and zero the gradients.

        Returns:
            The norm of each gradient before that, on its device. Empty unless norms are measured.
        """
        norms: list[tuple[torch.Tensor, float]] = []
        for staged, listed in zip(self._buckets, self._lists, strict=True):
            assert isinstance(staged, ExactBucket)
            gradients = listed.read()
            if self._norms:
                norms += [norm_of(one, self._norms == "sample") for one in gradients if one is not None]
            staged.take(gradients, factor)
        return [norm.double() * scale for norm, scale in norms]

    def _drop_exact_sums(self) -> None:
        if self._exact:
            for staged in self._buckets:
                assert isinstance(staged, ExactBucket)
                staged.clear()

    # --- parameters, buffers and memory ---

    @property
    def weight(self) -> float:
        """The weight of this rank's gradients in the running step."""
        return self._weight

    def digest(self) -> str:
        """Return a digest of the layout and the codec, which must be equal on all replicas."""
        text = f"{self._layout.digest} {self._buffers.layout.digest}"
        if self._exact:
            text = f"{text} exact"
        if self._shards is not None:
            text = f"{text} sharded"
        if self._codec is not None:
            dtypes = " ".join(map(str, self._dtypes))
            text = f"{text} {self._codec.name} {self._codec.block} {self._error_feedback} {dtypes}"
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    @property
    def staging_bytes(self) -> int:
        """Memory used for staging, in addition to the local gradients."""
        return self._layout.size_bytes + self._buffers.layout.size_bytes

    def memory_bytes(self) -> dict[str, int]:
        """See ``AttachedReduction``."""
        values_bytes = self._layout.size_bytes
        encoded_bytes = 0 if self._codec is None else self._codec.payload_bytes(values_bytes // 4)
        exact = [
            bucket.size_bytes
            for bucket in self._buckets[: self._layout.always]
            if isinstance(bucket, ExactBucket)
        ]
        shards = sum(bucket.shard_bytes for bucket in self._buckets if isinstance(bucket, ShardedBucket))
        feedback_bytes = 2 * values_bytes if self._error_feedback else 0
        sizes: dict[str, int] = {}
        if shards:
            sizes["device, always: this rank's shard of the buckets"] = shards
        if exact:
            sizes["device, always: buckets"] = self._buffers.layout.size_bytes
            sizes["device: exact sums, half of it only within a step"] = 2 * sum(exact)
        else:
            sizes["device, always: buckets"] = self.staging_bytes
        sizes["device, always: copies of the model's buffers from before the step"] = sum(
            buffer.nbytes for buffer in self._buffers.all()
        )
        sizes["device, within a step: encoded parts, at most"] = 3 * encoded_bytes
        sizes["device: error feedback, half of it only within a step"] = feedback_bytes
        return sizes

    def check_buffers(self) -> None:
        """Check the buffers once the step's inputs are complete. See ``ModelBuffers.check``."""
        self._buffers.check()

    def watch_gradients(self, before_gradient: Callable[[int, torch.Tensor], bool | None]) -> None:
        """Replace the constructor's ``before_gradient``. Call outside a backward."""
        self._before_gradient = before_gradient
        self._task = None

    def note_replaced(self, module: nn.Module) -> None:
        """Exempt from registration the parameters that ``module`` no longer holds, for example after weight tying."""
        kept = set(map(id, module.parameters()))
        # FSDP takes its sharded parameters out of the module while they are gathered.
        self._replaced = {
            id(parameter) for _, parameter in self._parameters if local_part(parameter) is parameter
        } - kept

    def reduced_parameters(self) -> Sequence[tuple[str, torch.Tensor]]:
        """Return the named parameters, except repeated ones, replaced ones, and frozen ones whose bucket is inactive."""
        return [
            (name, parameter)
            for (name, parameter), bucket in zip(self._parameters, self._layout.bucket_of, strict=True)
            if (parameter.requires_grad or bucket in self._order.places)
            and id(parameter) not in self._replaced
        ]

    def held_parameters(self) -> Sequence[tuple[str, torch.Tensor]]:
        """Return all named parameters whose gradients would be averaged, including currently frozen ones."""
        return self._parameters

    def kept_buffers(self) -> list[torch.Tensor]:
        """See ``AttachedReduction``."""
        return self._buffers.all()

    def buffers_at_boundary(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """See ``AttachedReduction``."""
        return self._buffers.saved()

    def reduced_buffers(self) -> list[torch.Tensor]:
        """See ``AttachedReduction``."""
        return self._buffers.reduced()

    def caught_up(self) -> None:
        """Drop the error-feedback residuals, which belong to the state that was replaced."""
        for staged in self._buckets:
            if isinstance(staged, CompressedBucket):
                staged.forget()

    def _new_staging(self, bucket: Bucket) -> StagedBucket:
        """Create the staging of ``bucket``."""
        device = self._device_of(bucket.slots[0].index)
        last = bucket is self._layout.buckets[self._layout.always - 1]
        if self._exact:
            return ExactBucket(bucket, device, last)
        if self._codec is None:
            return StagedBucket(bucket, device)
        return CompressedBucket(bucket, device, self._codec, last, self._error_feedback)

    def _device_of(self, index: int) -> torch.device:
        _, parameter = self._parameters[index]
        return local_part(parameter.detach()).device


def include_buffers(reducer: GradientReducer, buffers: FrontEndBuffers) -> None:
    """Let ``buffers`` take part in the rounds of ``reducer``. All replicas must do so before the first step."""
    reducer._further_buffers = buffers  # pyright: ignore[reportPrivateUsage]


def examine_ahead(
    reducers: Sequence[GradientReducer], scalars: Sequence[torch.Tensor] = ()
) -> Callable[[], list[float]]:
    """Queue the examination of a step's complete gradients, without waiting for the device.

    The gradients must not change before the vote, except by a further backward.

    Args:
        reducers: all of this rank's.
        scalars: tensors without dimensions, such as the losses, which must not change any more.

    Returns:
        A function that waits once for the work queued so far, and returns the values of ``scalars``. ``post`` then has its
        results too, and does not wait again.
    """
    readback = Readback()
    for reducer in reducers:
        reducer._examine_ahead(readback)  # pyright: ignore[reportPrivateUsage]
    numbers = readback.add(scalars)
    readback.queue()
    if readback.waits or not torch.cuda.is_initialized():
        return numbers
    computed = torch.cuda.current_stream().record_event()

    def wait() -> list[float]:
        computed.synchronize()
        return numbers()

    return wait


class Sharding(NamedTuple):
    """How the ranks of a group make a reducer sum among them first. These are not among the reducer's public members."""

    shardable: Callable[[], list[Parameter]]
    shard: Callable[[GroupShards], None]
    scatter_rest: Callable[[], None]
    write_gathered: Callable[[], None]


def sharding_of(reducer: GradientReducer) -> Sharding:
    """Return the reducer's methods of those names."""
    return Sharding(reducer._shardable, reducer._shard, reducer._scatter_rest, reducer._write_gathered)  # pyright: ignore[reportPrivateUsage]


def _check_options(
    exact: bool, codec: Codec | None, error_feedback: bool, local_buffers: Sequence[BufferPlace]
) -> None:
    """Raise a ValueError if these arguments of ``GradientReducer`` do not go together."""
    if exact and codec is not None:
        raise ValueError(conflicts.CODEC.message)
    if exact and local_buffers:
        raise ValueError(
            f"with exact_sums, buffer {local_buffers[0].name} cannot stay local, because it would depend on which group "
            'computes a batch: wrap with buffers="reduce"'
        )
    if error_feedback and codec is None:
        raise ValueError("error_feedback is set without a codec: pass a codec, or leave error_feedback out")


def _with_request_slots(
    staged: StagedBucket, gradients: list[torch.Tensor | None]
) -> tuple[StagedBucket, list[torch.Tensor | None]]:
    """Return a part of an ``Unpacking``. The slots that request optional buckets have no gradient."""
    return staged, gradients + [None] * (len(staged.bucket.slots) - len(gradients))


def _alone(communicator: Communicator) -> bool:
    """Return whether this replica has no peers. Its average is then its own gradient, bit for bit."""
    return communicator.spec.world_size == 1


def _distinct(parameters: Sequence[tuple[str, Parameter]]) -> list[tuple[str, Parameter]]:
    """Return each parameter once, under its first name."""
    seen: set[int] = set()
    distinct: list[tuple[str, Parameter]] = []
    for name, parameter in parameters:
        if id(parameter) not in seen:
            seen.add(id(parameter))
            distinct.append((name, parameter))
    return distinct


def _add_hook(parameter: Parameter, hook: Callable[[torch.Tensor], None]) -> int:
    """Register a gradient hook, and return its id. torch rejects hooks on frozen parameters, so unfreeze temporarily."""
    frozen = not parameter.requires_grad
    if frozen:
        parameter.requires_grad_(True)
    handle: Any = parameter.register_post_accumulate_grad_hook(hook)
    if frozen:
        parameter.requires_grad_(False)
    return handle.id
