"""Reduces the non-persistent buffers that a forward writes, like the persistent ones. Constants cause no traffic.

Only a forward shows which buffers these are, and their shapes. So the replicas agree on them in a *census*, a small
reduction that is posted in the first step on a communicator, in every repeated round, and while any buffer is sent. Each
round sends what the last census has found. A replica that has written another buffer has the round repeated.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

import torch
from torch import nn
from torch.distributed import ReduceOp
from torch.nn.parallel import DistributedDataParallel as TorchDDP

from torchft_plus.core.communicators.base import Communicator, Operation
from torchft_plus.core.reduce.layout import TensorSpec, plan
from torchft_plus.core.reduce.local_tensors import REDUCIBLE
from torchft_plus.core.reduce.model_buffers import INTEGERS, post_bucket, transient_buffers
from torchft_plus.core.reduce.staging import StagedBucket
from torchft_plus.core.state.model.watched_buffer import Kind, WatchedBuffer

_DTYPES = sorted({*REDUCIBLE, *INTEGERS, torch.bool}, key=str)
_MAX_DIMENSIONS = 8
_NO_KIND = [-1] * (2 + _MAX_DIMENSIONS)
_ABSENT = torch.iinfo(torch.int64).min


class _Use(IntEnum):
    NONE = 0
    RECENT = 1
    WRITTEN = 2


def watched_buffers(model: nn.Module) -> list[WatchedBuffer]:
    """Return the non-persistent buffers of ``model`` that DDP would broadcast. Nothing is watched yet."""
    buffers: list[WatchedBuffer] = []
    for place in transient_buffers(model):
        holders = [model]
        for name in place.name.split(".")[:-1]:
            holders.append(dict(holders[-1].named_children())[name])
        if all(holder.broadcast_buffers for holder in holders if isinstance(holder, TorchDDP)):
            buffers.append(WatchedBuffer(place.name, holders, place.table()))
    return buffers


class WrittenBuffers:
    """The non-persistent buffers of one model in a step.

    Args:
        buffers: the same on every replica.
        device: that of the gradients.
    """

    def __init__(self, buffers: Sequence[WatchedBuffer], device: torch.device) -> None:
        self.buffers = buffers
        self.device = device
        self._communicator: Communicator | None = None
        self._sent: dict[int, Kind] = {}
        """What the last census on that communicator has found, by index. Equal on all its members."""
        self._buckets: list[StagedBucket] = []
        self._is_census_due = False
        self._census: tuple[torch.Tensor, Operation] | None = None
        """That of the running round."""

    def step_begins(self) -> None:
        """Remember the buffers as they are before the forward."""
        self._census = None
        for buffer in self.buffers:
            buffer.step_begins()

    def restore(self) -> None:
        """Undo the step's writes."""
        for buffer in self.buffers:
            buffer.restore()

    def written(self) -> dict[int, WatchedBuffer]:
        """Return the buffers that this rank has written in the running step, by index."""
        for buffer in self.buffers:
            buffer.look()
            if buffer.is_written and not self._can_send(buffer):
                buffer.leave_alone()
        return {index: buffer for index, buffer in enumerate(self.buffers) if buffer.is_written}

    def copies(self) -> dict[int, torch.Tensor]:
        """Return the present values of the written buffers, for ``put_back``."""
        written = {index: buffer.tensor() for index, buffer in self.written().items()}
        return {index: tensor.detach().clone() for index, tensor in written.items() if tensor is not None}

    def put_back(self, copies: dict[int, torch.Tensor]) -> None:
        """Return to the time of ``copies``. A buffer that cannot be restored keeps a shape that it has taken since."""
        for index, buffer in self.written().items():
            if index in copies:
                buffer.put(copies[index], self.device)
            else:
                buffer.restore()

    @torch.no_grad()
    def post(self, communicator: Communicator, factor: float, contributes: bool) -> tuple[Operation, ...]:
        """Post this round. See ``ModelBuffers.post`` for ``factor``."""
        if communicator is not self._communicator:
            self._communicator = communicator
            self._is_census_due = True
            self._send({})
        self._census = None
        if not self.buffers:
            return ()
        self.written()
        if not (self._is_census_due or self._sent):
            return ()
        rows = [_row_of(buffer, factor > 0) for buffer in self.buffers]
        census = torch.tensor(rows, dtype=torch.int64, device=self.device)
        if not contributes:
            census.fill_(_ABSENT)
        self._census = census, communicator.allreduce(census.view(-1), ReduceOp.MAX)
        own = [
            self.buffers[index].tensor() if self.buffers[index].kind == kind else None
            for index, kind in self._sent.items()
        ]
        for staged in self._buckets:
            post_bucket(staged, own, communicator, factor)
        return self._census[1], *(staged.operation for staged in self._buckets)

    def has_unsent(self) -> bool:
        """Return whether the posted round lacks a buffer that this rank has written."""
        return any(
            buffer.is_written and self._sent.get(index) != buffer.kind
            for index, buffer in enumerate(self.buffers)
        )

    def retry(self) -> None:
        """Prepare the next round. All members of the communicator do so together."""
        self._is_census_due = True
        if (rows := self._take_census()) is not None:
            self._follow(rows)

    @torch.no_grad()
    def write_back(self, factor: float) -> None:
        """Take the results of a committed round. ``factor`` turns the sum of a floating-point buffer into its mean."""
        self._is_census_due = False
        if (rows := self._take_census()) is None:
            return
        sent = list(self._sent.items())
        for staged in self._buckets:
            for slot, total in zip(staged.bucket.slots, staged.views(), strict=True):
                index, kind = sent[slot.index]
                use, has_sender, *numbers = rows[index]
                is_new = use == _Use.WRITTEN and has_sender and _common_kind(numbers) == kind
                if is_new and self.buffers[index].is_watched:
                    value = total * factor if total.is_floating_point() else total.to(kind[0])
                    self.buffers[index].put(value, self.device)
        self._follow(rows)

    def _can_send(self, buffer: WatchedBuffer) -> bool:
        tensor = buffer.tensor()
        return tensor is None or (
            tensor.device.type == self.device.type
            and tensor.dtype in _DTYPES
            and tensor.dim() <= _MAX_DIMENSIONS
            and tensor.numel() > 0
        )

    def _take_census(self) -> list[list[int]] | None:
        posted, self._census = self._census, None
        if posted is None or not posted[1].poll() or posted[1].error is not None:
            return None
        return posted[0].tolist()  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]

    def _follow(self, rows: Sequence[list[int]]) -> None:
        kinds: dict[int, Kind] = {}
        for index, (use, _, *numbers) in enumerate(rows):
            if use <= _Use.NONE:
                continue
            if (kind := _common_kind(numbers)) is not None:
                kinds[index] = kind
            else:  # Its shape depends on the batches, and DDP could not broadcast it either.
                self.buffers[index].leave_alone()
        if kinds != self._sent:
            self._send(kinds)

    def _send(self, kinds: dict[int, Kind]) -> None:
        self._sent = kinds
        entries = [
            TensorSpec("", shape, torch.uint8 if dtype == torch.bool else dtype, self.device.type)
            for dtype, shape in kinds.values()
        ]
        self._buckets = [StagedBucket(bucket, self.device) for bucket in plan(entries, flags=False).buckets]


def _row_of(buffer: WatchedBuffer, sends: bool) -> list[int]:
    """Return a contributor's part of the census. The maximum of the negated numbers gives their minimum."""
    use = _Use.WRITTEN if buffer.is_written else _Use.RECENT if buffer.is_recent else _Use.NONE
    numbers = _NO_KIND
    if (kind := buffer.kind) is not None and kind[0] in _DTYPES and len(kind[1]) <= _MAX_DIMENSIONS:
        dtype, shape = kind
        numbers = [_DTYPES.index(dtype), len(shape), *shape, *[0] * (_MAX_DIMENSIONS - len(shape))]
    return [int(use) if buffer.is_watched else 0, int(sends), *numbers, *(-number for number in numbers)]


def _common_kind(numbers: Sequence[int]) -> Kind | None:
    """Return the dtype and shape that all contributors have, if any."""
    most = list(numbers[: len(_NO_KIND)])
    least = [-number for number in numbers[len(_NO_KIND) :]]
    if most != least or most == _NO_KIND:
        return None
    dtype, dimensions, *shape = most
    return _DTYPES[dtype], tuple(shape[:dimensions])
