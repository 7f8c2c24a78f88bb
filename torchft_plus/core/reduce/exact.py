"""A bucket of fixed-point sums (``fixed_point``), and their reduction over the members of a communicator.

An allreduce cannot add them, because members may keep different bins. So each member receives one part of everybody's
sums, merges and rounds it, and all gather the rounded parts.
"""

from __future__ import annotations

import math
from itertools import accumulate

import torch
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.base import Communicator
from torchft_plus.core.device.threads import wait_for_stream
from torchft_plus.core.reduce import fixed_point
from torchft_plus.core.reduce.finite import Extent, Measures
from torchft_plus.core.reduce.layout import Bucket
from torchft_plus.core.reduce.staging import StagedBucket
from torchft_plus.core.reduce.two_stages import TwoStages


class ExactReduction(TwoStages):
    """An ``Operation`` that adds the fixed-point sums of all members.

    Args:
        communicator: may have a single member.
        rows: this member's sums, which stay unchanged. Their number is a multiple of the number of members.
        last: see ``Communicator.reserve``.
    """

    def __init__(self, communicator: Communicator, rows: torch.Tensor, last: bool) -> None:
        received = torch.empty_like(rows)
        super().__init__(communicator, "an exact reduction", received)
        self.values = received.view(-1)[: len(rows) * fixed_point.BLOCK]
        """The rounded sums, block after block. They are valid after success."""
        first = communicator.all_to_all(received.view(-1), rows.view(-1))
        self._place = communicator.reserve(last)
        first.add_done_callback(lambda: self._next(first, lambda: self._sum(received)))

    def _sum(self, received: torch.Tensor) -> None:
        parts = received.view(self._communicator.spec.world_size, -1, received.shape[1])
        own = fixed_point.to_values(fixed_point.merge(parts))
        wait_for_stream(own.device)
        second = self._communicator.all_gather(self.values, own.view(-1), self._place)
        second.add_done_callback(lambda: self._next(second, self._end))

    def _end(self) -> None:
        wait_for_stream(self.values.device)
        self._operation.finish()


class ExactBucket(StagedBucket):
    """Collects the weighted gradients of a step, one virtual rank at a time, and reduces their sums.

    Each tensor begins a block, so the result does not depend on the size of the buckets. The flags come last.

    Args:
        bucket: the layout of the tensors.
        device: their device.
        last: whether this is the last bucket of a step.
    """

    def __init__(self, bucket: Bucket, device: torch.device, last: bool) -> None:
        super().__init__(bucket, device)
        self._last = last
        sizes = [*(slot.elements for slot in bucket.slots), len(bucket.slots)]
        self._starts = [0, *accumulate(map(fixed_point.blocks_of, sizes))]
        """The first row of each tensor and of the flags, and then the number of rows."""
        self._rows = fixed_point.empty_rows(0, bucket.dtype, device)
        """Empty until it is used, since the bucket may be inactive. Rows after the flags are padding."""
        self._is_clear = True

    @property
    def size_bytes(self) -> int:
        """The memory of the sums. A reduction takes as much again."""
        return self._starts[-1] * self._rows.shape[1] * self._rows.itemsize

    def take(self, tensors: list[torch.Tensor | None], factor: float) -> None:
        """Add ``factor`` times each tensor to the sums, and zero it. A captured CUDA graph writes to the same tensor again."""
        for place, tensor in enumerate(tensors):
            if tensor is not None and tensor.numel():
                fixed_point.add(self._rows_of(place), tensor.reshape(-1), factor)
                tensor.zero_()

    def clear(self) -> None:
        """Drop the sums and the results. An abandoned reduction may still read the sums, but nothing reads its result."""
        if not self._is_clear:
            self._rows.zero_()
        self._is_clear = True
        self._views = []
        self._values = self._flags = torch.empty(0)
        self.operation = self._user

    def pack(self, tensors: list[torch.Tensor | None], factor: float, absent: float = 0) -> None:
        """Set the flags of the tensors that are not None. Factor 0 withdraws the sums."""
        if factor == 0:
            self.clear()
        flags = self._rows_of(len(self.bucket.slots)).zero_()
        if factor != 0:
            fixed_point.add(
                flags, torch.tensor([tensor is not None for tensor in tensors], device=self._device)
            )

    def measure(self, check: Extent, norm: Extent, factor: float) -> Measures:
        """Queue a number that is finite if all addends were. A sample or a norm would depend on this replica's micro-batches."""
        if not check:
            return Measures()
        return Measures(bounds=[torch.where(fixed_point.not_finite(self._rows).any(), math.inf, 0.0)])

    def post(self, communicator: Communicator, op: ReduceOp.RedOpType = ReduceOp.SUM) -> None:
        """Start the reduction, which is a sum."""
        assert op == ReduceOp.SUM, "fixed-point numbers support only sums"
        members = communicator.spec.world_size
        slots = self.bucket.slots
        rows = self._at_least(-(-self._starts[-1] // members) * members)
        self.operation = reduction = ExactReduction(communicator, rows, self._last)
        *starts, flags, _ = (start * fixed_point.BLOCK for start in self._starts)
        self._values = reduction.values[:flags]
        self._flags = reduction.values[flags : flags + len(slots)]
        self._views = [
            self._values[start : start + slot.elements].view(slot.shape)
            for start, slot in zip(starts, slots, strict=True)
        ]

    def _rows_of(self, place: int) -> torch.Tensor:
        self._is_clear = False
        return self._at_least(self._starts[-1])[self._starts[place] : self._starts[place + 1]]

    def _at_least(self, rows: int) -> torch.Tensor:
        """Return the first ``rows`` rows, which are added if necessary."""
        if (missing := rows - len(self._rows)) > 0:
            more = fixed_point.empty_rows(missing, self.bucket.dtype, self._device)
            self._rows = torch.cat([self._rows, more]) if len(self._rows) else more
        return self._rows[:rows]
