"""One bucket in memory: packed from local tensors, reduced in place, read back."""

# torch's batched operations have private names.
# pyright: reportPrivateUsage=false

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import compress
from operator import attrgetter

import torch
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.base import Communicator, Operation
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.operation import ended
from torchft_plus.core.reduce.codec import Codec
from torchft_plus.core.reduce.compressed import CompressedReduction
from torchft_plus.core.reduce.finite import Extent, Measures, measure
from torchft_plus.core.reduce.layout import Bucket
from torchft_plus.core.reduce.local_tensors import masks_by_kind

SMALL_ELEMENTS = 8192
"""On a CPU, a second pass over a tensor of this size costs about as much as one call from Python."""
SMALL_DEVICE_BYTES = 8 << 20
"""The same on an accelerator, where the call launches a kernel."""
_dtype_of = attrgetter("dtype")
_class_of = attrgetter("__class__", "layout")


class StagedBucket:
    """The staging memory of one bucket, and the operation that works on it.

    The memory is reused from step to step, but never while its operation runs or after it has failed, because a failed
    operation may still write to it. New memory is allocated then, and the communicator keeps the old alive for as long
    as necessary.
    """

    def __init__(self, bucket: Bucket, device: torch.device) -> None:
        self.bucket = bucket
        self._device = device
        # The values, followed by one presence flag for each slot. None until the first ``pack``. ``_views``,
        # ``_values`` and ``_flags`` are views of it, and ``_writable`` replaces all four together.
        self._flat: torch.Tensor | None = None
        self._views: list[torch.Tensor] = []
        self._values = self._flags = torch.empty(0)
        # Whether one more pass over the bucket is cheaper than scaling each tensor as it is copied.
        small = SMALL_ELEMENTS if device.type == "cpu" else SMALL_DEVICE_BYTES // bucket.dtype.itemsize
        self._scales_whole = bucket.flags_offset <= small * len(bucket.slots)
        self.packed = 0
        """The number of tensors that this replica contributed."""
        self.had_all = False
        """Whether this replica contributed every tensor, so that no flag of the sum can be 0."""
        # The operation that works, or last worked, on the memory. It differs from ``operation`` after ``refuse``,
        # when an earlier operation may still be writing.
        self._user: Operation = ended()
        self.operation: Operation = self._user
        """The operation of this attempt."""

    def pack(self, tensors: list[torch.Tensor | None], factor: float, absent: float = 0) -> None:
        """Fill the staging with ``factor`` times each tensor, ``absent`` where there is none, and the flags.

        Factor 1 skips the multiplication. Factor 0 treats all tensors as absent.
        """
        flat = self._writable()
        views, present = self._present(tensors) if factor != 0 else ([], [])
        self.packed = len(present)
        self.had_all = len(present) == len(self._views)
        flags = self._flags
        if not self.had_all:
            flat.fill_(absent)
        if not present:
            flags.zero_()
            return
        if absent == 0 and (factor == 1 or self._scales_at_once(present)):
            torch._foreach_copy_(views, present)
            if factor != 1:
                self._values.mul_(factor)
        else:
            scaled_copy(list(zip(views, present, strict=True)), factor)
        flags.fill_(1)
        if not self.had_all and len(flags):
            torch._foreach_zero_([flags[place] for place, tensor in enumerate(tensors) if tensor is None])

    def measure(self, check: Extent, norm: Extent, factor: float) -> Measures:
        """Queue the examination of the packed values. See ``finite.measure``."""
        return measure([self._values], check, norm, factor)

    def post(self, communicator: Communicator, op: ReduceOp.RedOpType = ReduceOp.SUM) -> None:
        """Start the reduction."""
        self.operation = self._user = communicator.allreduce(self._memory(), op)

    def refuse(self, error: CommunicatorError) -> None:
        """Fail with ``error`` without starting, because the communicator is broken."""
        self.operation = ended(error)

    def flags(self) -> torch.Tensor:
        """Return the presence flags. After the reduction they count the contributors that had each tensor."""
        return self._flags

    def views(self) -> list[torch.Tensor]:
        """Return the views of the reduced tensors, in slot order."""
        return self._views

    def _present(self, tensors: list[torch.Tensor | None]) -> tuple[list[torch.Tensor], list[torch.Tensor]]:
        """Return the views of the tensors that are not None, and those tensors."""
        present = [tensor for tensor in tensors if tensor is not None]
        if len(present) == len(self._views):
            return self._views, present
        views = [view for view, source in zip(self._views, tensors, strict=True) if source is not None]
        return views, present

    def _scales_at_once(self, tensors: list[torch.Tensor]) -> bool:
        """Return whether to copy with one call and scale the whole bucket. Between dtypes, that could round twice."""
        return self._scales_whole and set(map(_dtype_of, tensors)) == {self.bucket.dtype}

    def _memory(self) -> torch.Tensor:
        assert self._flat is not None, "pack() comes first"
        return self._flat

    def _writable(self) -> torch.Tensor:
        """Return the buffer to pack into. Allocate a new one if an operation may still write to the old one."""
        if self._flat is None or not self._user.poll() or self._user.error is not None:
            # Drop the references first, so that the allocator can reuse the old memory once the communicator releases it.
            self._flat = None
            self._views = []
            self._values = self._flags = torch.empty(0)
            self._flat = torch.empty(self.bucket.elements, dtype=self.bucket.dtype, device=self._device)
            self._views = [
                self._flat[slot.offset : slot.offset + slot.elements].view(slot.shape)
                for slot in self.bucket.slots
            ]
            offset = self.bucket.flags_offset
            self._values = self._flat[:offset]
            self._flags = self._flat[offset:]
            self._user = ended()
        return self._flat


class CompressedBucket(StagedBucket):
    """A float32 bucket whose values are summed through a codec. Its flags are summed exactly.

    Args:
        bucket: the layout, in float32 whatever the dtype of the tensors.
        codec: compresses the values.
        last: whether this is the last bucket of a step.
        error_feedback: add the rounding error of the last committed step to each step's input.
    """

    def __init__(
        self, bucket: Bucket, device: torch.device, codec: Codec, last: bool, error_feedback: bool
    ) -> None:
        super().__init__(bucket, device)
        self._codec = codec
        self._last = last
        self._error_feedback = error_feedback
        self._contributes = False
        # The ranges of the tensors that the last ``pack`` lacked.
        self._absent: list[slice] = []
        # The rounding error of the weighted input. It is stored unscaled, so that it stays valid when the divisor
        # changes. Only ``commit`` and ``forget`` change it, so every attempt of a step adds the same one.
        self._residual: torch.Tensor | None = None
        self._divisor = 1.0
        self._reduction: CompressedReduction | None = None

    def divide_by(self, divisor: float) -> None:
        """Set the power of two by which the factor of the next ``pack`` scales the weighted input down."""
        self._divisor = divisor

    def pack(self, tensors: list[torch.Tensor | None], factor: float, absent: float = 0) -> None:
        """Pack the tensors, and add the residual to those that are present. Every attempt of a step packs the same input."""
        super().pack(tensors, factor, absent)
        self._contributes = factor != 0
        self._absent = []
        if not self._contributes:
            return
        values = self._values
        if self._residual is not None:
            values.add_(self._residual, alpha=1 / self._divisor)
        if self.had_all:
            return
        for slot, tensor in zip(self.bucket.slots, tensors, strict=True):
            if tensor is None:
                place = slice(slot.offset, slot.offset + slot.elements)
                self._absent.append(place)
                values[place] = absent

    def post(self, communicator: Communicator, op: ReduceOp.RedOpType = ReduceOp.SUM) -> None:
        """Start the reduction, which is a sum."""
        assert op == ReduceOp.SUM, "a codec supports only sums"
        flags = self.bucket.elements - self.bucket.flags_offset
        keep_error = self._error_feedback and self._contributes
        self._reduction = CompressedReduction(
            communicator, self._codec, self._memory(), flags, self._last, keep_error
        )
        self.operation = self._user = self._reduction

    def commit(self) -> None:
        """Replace the residual by that of the committed step."""
        error = None if self._reduction is None else self._reduction.rounding_error
        if error is None:
            return
        error.mul_(self._divisor)
        if self._residual is not None:
            for place in self._absent:  # the residual of an absent tensor was not sent
                error[place] += self._residual[place]
        # Zero non-finite residuals, which would corrupt every later step.
        self._residual = error.nan_to_num_(nan=0.0, posinf=0.0, neginf=0.0)
        self._reduction = None

    def forget(self) -> None:
        """Drop the residual, because this group's state was replaced by another group's."""
        self._residual = None


def read_absent(buckets: Sequence[StagedBucket]) -> list[set[int]]:
    """Return, per bucket, the places of the tensors that no replica had. Needs at most one copy from the device, usually none."""
    unknown = [staged.flags() for staged in buckets if not staged.had_all]
    counts: Iterator[float] = iter(())
    if unknown:
        counts = iter(torch.cat([flags.to(unknown[0].device) for flags in unknown]).tolist())
    absent: list[set[int]] = [set() for _ in buckets]
    for number, staged in enumerate(buckets):
        if not staged.had_all:
            absent[number] = {place for place in range(len(staged.bucket.slots)) if not next(counts) > 0}
    return absent


class Unpacking:
    """The copies that set the tensors of each bucket to their reduced values, planned while the reduction still runs.

    On a GPU, the buckets of small tensors share two batched calls for each dtype.
    The tensors of the other buckets are large, and take one kernel and one pass each.
    """

    def __init__(self, parts: Sequence[tuple[StagedBucket, list[torch.Tensor | None]]]) -> None:
        self._whole: dict[torch.dtype, list[torch.Tensor]] = {}
        """The values of the buckets that are scaled in place, and then copied."""
        self._batches: dict[tuple[torch.dtype, bool], tuple[list[torch.Tensor], list[torch.Tensor]]] = {}
        """The targets and sources of those copies. One target with other strides would cost a kernel for each in its batch."""
        self._pairs: list[tuple[torch.Tensor, torch.Tensor]] = []
        for staged, tensors in parts:
            views, present = staged._present(tensors)
            if present and staged._scales_at_once(present):
                dtype = staged.bucket.dtype
                self._whole.setdefault(dtype, []).append(staged._values)
                is_contiguous = all(map(torch.Tensor.is_contiguous, present))
                targets, sources = self._batches.setdefault((dtype, is_contiguous), ([], []))
                targets += present
                sources += views
            else:
                self._pairs += zip(present, views, strict=True)

    def run(self, factor: float) -> None:
        """Set the tensors to ``factor`` times their reduced values. The staging is undefined afterwards."""
        # The long kernels come first, so that the device is busy while the host launches the others.
        scaled_copy(self._pairs, factor)
        scale_in_place(self._whole.values(), factor)
        for targets, sources in self._batches.values():
            torch._foreach_copy_(targets, sources)


def copy_all(targets: Sequence[torch.Tensor], sources: Sequence[torch.Tensor]) -> None:
    """Copy each source to its target, with one batched call for each dtype and device."""
    if set(map(_class_of, [*targets, *sources])) != {(torch.Tensor, torch.strided)}:
        for target, source in zip(
            targets, sources, strict=True
        ):  # A subclass may not implement the batched copy.
            target.copy_(source)
        return
    for is_alike in masks_by_kind(targets):
        torch._foreach_copy_([*compress(targets, is_alike)], [*compress(sources, is_alike)])


def scale_in_place(kinds: Iterable[list[torch.Tensor]], factor: float) -> None:
    """Multiply tensors by ``factor``. Each list of ``kinds`` has tensors of one dtype."""
    if factor == 1:
        return
    for alike in kinds:
        if alike[0].is_cpu and alike[0].itemsize < 4:
            for tensor in alike:  # On a CPU, _foreach_mul_ would round the factor to half precision.
                tensor.mul_(factor)
        else:
            torch._foreach_mul_(alike, factor)


def scaled_copy(pairs: Sequence[tuple[torch.Tensor, torch.Tensor]], factor: float) -> None:
    """Set the target of each (target, source) pair to ``factor`` times its source, rounded once, in the wider dtype.

    Unless a target is wider than its source, this takes one pass over it.
    """
    batched: list[tuple[torch.Tensor, torch.Tensor]] = []
    for target, source in pairs:
        if factor == 1 or target.itemsize > source.itemsize:
            batched.append((target, source))
        else:
            torch.mul(source, factor, out=target)
    if batched:
        targets, sources = zip(*batched, strict=True)
        torch._foreach_copy_(targets, sources)
        if factor != 1:
            torch._foreach_mul_(targets, factor)
