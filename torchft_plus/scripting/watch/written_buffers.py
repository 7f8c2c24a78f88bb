"""Reduces the non-persistent buffers that a forward writes, like the persistent ones. Constants cause no traffic.

Only a forward shows which buffers these are, and their shapes. So the replicas agree on them in a *census*, a small
reduction that is posted in every repeated round, and while any buffer is sent. Each round sends what the last census has
found. A replica that has written another buffer has the round repeated.

The replicas may have different buffers, for example during an update that adds a mask. So nothing that is posted depends on
a replica's own list. A census has a *tally* for each buffer that is sent, and in a repeated round, the same number of
*proposals* for each replica. A buffer is identified by a hash of its name.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

import torch
import xxhash
from torch import nn
from torch.distributed import ReduceOp
from torch.nn.parallel import DistributedDataParallel as TorchDDP

from torchft_plus.core.communicators.base import Communicator, Operation
from torchft_plus.core.reduce.layout import TensorSpec, plan
from torchft_plus.core.reduce.local_tensors import REDUCIBLE
from torchft_plus.core.reduce.model_buffers import INTEGERS, FrontEndBuffers, post_bucket, transient_buffers
from torchft_plus.core.reduce.staging import StagedBucket
from torchft_plus.scripting.watch.watched_buffer import Kind, WatchedBuffer

_DTYPES = sorted({*REDUCIBLE, *INTEGERS, torch.bool}, key=str)
_MAX_DIMENSIONS = 8
_NO_KIND = [-1] * (2 + _MAX_DIMENSIONS)
_ABSENT = torch.iinfo(torch.int64).min
"""Any other number wins against this one in the census, which takes the maximum."""
_MAX_PROPOSALS = 64
"""Of one replica in one round. Further buffers take further rounds."""
_PROPOSAL_LENGTH = 1 + len(_NO_KIND)
_TALLY_LENGTH = 3 + 2 * len(_NO_KIND)


class _Use(IntEnum):
    NONE = 0
    RECENT = 1
    WRITTEN = 2


class _Tally(NamedTuple):
    """What the contributors have said about a buffer that is sent."""

    use: int
    """The highest ``_Use``."""
    is_complete: bool
    """Whether every contributor has such a buffer, and one has sent it. Otherwise the sum is not its value."""
    kind: Kind | None
    """The dtype and shape, if all that have the buffer agree."""


class _Census(NamedTuple):
    tallies: torch.Tensor
    proposals: torch.Tensor
    operation: Operation


def watched_buffers(model: nn.Module, number: int) -> list[WatchedBuffer]:
    """Return the non-persistent buffers that DDP would broadcast, of the model with this number. None is watched yet."""
    buffers: list[WatchedBuffer] = []
    for place in transient_buffers(model):
        holders = [model]
        for name in place.name.split(".")[:-1]:
            holders.append(dict(holders[-1].named_children())[name])
        if all(holder.broadcast_buffers for holder in holders if isinstance(holder, TorchDDP)):
            buffers.append(WatchedBuffer(f"{number}.{place.name}", holders, place.table()))
    return buffers


class WrittenBuffers(FrontEndBuffers):
    """The non-persistent buffers of one model in a step. A model without any takes part too, because its peers may have some.

    Args:
        buffers: this replica's.
        device: that of the gradients.
    """

    def __init__(self, buffers: Sequence[WatchedBuffer], device: torch.device) -> None:
        self.buffers = buffers
        self.device = device
        self._by_key = {xxhash.xxh3_64_intdigest(buffer.name.encode()) >> 1: buffer for buffer in buffers}
        self._communicator: Communicator | None = None
        self._sent: dict[int, Kind] = {}
        """What the last census on that communicator has found, by key. Equal on all its members, also in its order."""
        self._buckets: list[StagedBucket] = []
        self._is_repeated = False
        self._census: _Census | None = None
        """That of the running round."""

    def step_begins(self) -> None:
        self._census = None
        for buffer in self.buffers:
            buffer.step_begins()

    def restore(self) -> None:
        for buffer in self.buffers:
            buffer.restore()

    def written(self) -> list[WatchedBuffer]:
        """Return the buffers that this rank has written in the running step."""
        for buffer in self.buffers:
            buffer.look()
            if buffer.is_written and not self._can_send(buffer):
                buffer.leave_alone()
        return [buffer for buffer in self.buffers if buffer.is_written]

    def copies(self) -> dict[str, torch.Tensor]:
        written = {buffer.name: buffer.tensor() for buffer in self.written()}
        return {name: tensor.detach().clone() for name, tensor in written.items() if tensor is not None}

    def put_back(self, copies: dict[str, torch.Tensor]) -> None:
        """A buffer that cannot be restored keeps a shape that it has taken since."""
        for buffer in self.written():
            if buffer.name in copies:
                buffer.put(copies[buffer.name], self.device)
            else:
                buffer.restore()

    def post(self, communicator: Communicator, factor: float, contributes: bool) -> tuple[Operation, ...]:
        if communicator is not self._communicator:
            self._communicator = communicator
            self._is_repeated = False
            self._send({})
        self._census = None
        if self.buffers:
            self.written()
        if not (self._is_repeated or self._sent):
            return ()
        self._census = self._post_census(communicator, sends=factor > 0, contributes=contributes)
        own = [self._tensor_of_kind(key, kind) for key, kind in self._sent.items()]
        with torch.no_grad():
            for staged in self._buckets:
                post_bucket(staged, own, communicator, factor)
        return self._census.operation, *(staged.operation for staged in self._buckets)

    def is_stale(self) -> bool:
        """That is so if the round lacks a buffer that this rank has written, or has one in another shape."""
        return any(
            (buffer.is_written or key in self._sent) and self._sent.get(key) != buffer.kind
            for key, buffer in self._by_key.items()
        )

    def retry(self) -> None:
        self._is_repeated = True
        if (census := self._take_census()) is not None:
            self._follow(_tallies_in(census), _proposals_in(census))

    def write_back(self, factor: float) -> None:
        self._is_repeated = False
        if (census := self._take_census()) is None:
            return
        tallies = _tallies_in(census)
        sent = list(self._sent.items())
        for staged in self._buckets:
            for slot, total in zip(staged.bucket.slots, staged.views(), strict=True):
                key, kind = sent[slot.index]
                tally = tallies[slot.index]
                buffer = self._by_key.get(key)
                is_new = tally.use == _Use.WRITTEN and tally.is_complete and tally.kind == kind
                if is_new and buffer is not None and buffer.is_watched:
                    value = total * factor if total.is_floating_point() else total.to(kind[0])
                    buffer.put(value, self.device)
        self._follow(tallies, _proposals_in(census))

    def _post_census(self, communicator: Communicator, sends: bool, contributes: bool) -> _Census:
        proposers = communicator.spec.world_size if self._is_repeated else 0
        sizes = [len(self._sent) * _TALLY_LENGTH, proposers * _MAX_PROPOSALS * _PROPOSAL_LENGTH]
        numbers = torch.full((sum(sizes),), _ABSENT, dtype=torch.int64, device="cpu")
        if contributes:
            tallies = [
                number for key in self._sent for number in _part_of_tally(self._by_key.get(key), sends)
            ]
            numbers[: sizes[0]] = numbers.new_tensor(tallies)
        if contributes and self._is_repeated:
            proposals = self._own_proposals()
            start = sizes[0] + communicator.spec.rank * _MAX_PROPOSALS * _PROPOSAL_LENGTH
            numbers[start : start + len(proposals)] = numbers.new_tensor(proposals)
        numbers = numbers.to(self.device)
        return _Census(
            numbers[: sizes[0]], numbers[sizes[0] :], communicator.allreduce(numbers, ReduceOp.MAX)
        )

    def _own_proposals(self) -> list[int]:
        """Return the key and the kind of some buffers that are in use and are not sent yet, one after the other."""
        proposals = [
            [key, *numbers]
            for key, buffer in self._by_key.items()
            if buffer.is_recent
            and key not in self._sent
            and (numbers := _numbers_of(buffer.kind)) != _NO_KIND
        ]
        return [number for proposal in proposals[:_MAX_PROPOSALS] for number in proposal]

    def _tensor_of_kind(self, key: int, kind: Kind) -> torch.Tensor | None:
        buffer = self._by_key.get(key)
        return buffer.tensor() if buffer is not None and buffer.kind == kind else None

    def _can_send(self, buffer: WatchedBuffer) -> bool:
        tensor = buffer.tensor()
        return tensor is None or (
            tensor.device.type == self.device.type
            and tensor.dtype in _DTYPES
            and tensor.dim() <= _MAX_DIMENSIONS
            and tensor.numel() > 0
        )

    def _take_census(self) -> _Census | None:
        census = self._census
        self._census = None
        has_arrived = census is not None and census.operation.poll() and census.operation.error is None
        return census if has_arrived else None

    def _follow(self, tallies: Sequence[_Tally], proposed: dict[int, Kind]) -> None:
        """Decide what the next round sends. If the kinds of a proposed buffer differ, that round's tally shows it."""
        kinds: dict[int, Kind] = {}
        for key, tally in zip(self._sent, tallies, strict=True):
            if tally.use <= _Use.NONE:
                continue
            if tally.kind is not None:
                kinds[key] = tally.kind
            elif (
                key in self._by_key
            ):  # Its shape depends on the batches, and DDP could not broadcast it either.
                self._by_key[key].leave_alone()
        kinds |= proposed
        if kinds != self._sent:
            self._send(kinds)

    def _send(self, kinds: dict[int, Kind]) -> None:
        self._sent = kinds
        entries = [
            TensorSpec("", shape, torch.uint8 if dtype == torch.bool else dtype, self.device.type)
            for dtype, shape in kinds.values()
        ]
        self._buckets = [StagedBucket(bucket, self.device) for bucket in plan(entries, flags=False).buckets]


def _part_of_tally(buffer: WatchedBuffer | None, sends: bool) -> list[int]:
    """Return a contributor's use of a buffer, whether it sends it, whether it lacks it, and its kind twice."""
    if buffer is None:
        return [_Use.NONE, 0, 1] + [_ABSENT] * (2 * len(_NO_KIND))
    use = _Use.NONE
    if buffer.is_watched and buffer.is_recent:
        use = _Use.WRITTEN if buffer.is_written else _Use.RECENT
    numbers = _numbers_of(buffer.kind)
    # The maximum of the negated numbers gives their minimum.
    return [use, int(sends), 0, *numbers, *(-number for number in numbers)]


def _tallies_in(census: _Census) -> list[_Tally]:
    tallies: list[_Tally] = []
    for use, has_sender, is_lacked, *numbers in _rows(census.tallies, _TALLY_LENGTH):
        most = numbers[: len(_NO_KIND)]
        least = [-number for number in numbers[len(_NO_KIND) :]]
        kind = _kind_from(most) if most == least and most != _NO_KIND else None
        tallies.append(_Tally(use, has_sender > 0 and not is_lacked, kind))
    return tallies


def _proposals_in(census: _Census) -> dict[int, Kind]:
    rows = _rows(census.proposals, _PROPOSAL_LENGTH)
    return {key: _kind_from(numbers) for key, *numbers in rows if key != _ABSENT}


def _rows(numbers: torch.Tensor, length: int) -> list[list[int]]:
    return numbers.view(len(numbers) // length, length).tolist()  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]


def _numbers_of(kind: Kind | None) -> list[int]:
    if kind is None or kind[0] not in _DTYPES or len(kind[1]) > _MAX_DIMENSIONS:
        return _NO_KIND
    dtype, shape = kind
    return [_DTYPES.index(dtype), len(shape), *shape, *[0] * (_MAX_DIMENSIONS - len(shape))]


def _kind_from(numbers: Sequence[int]) -> Kind:
    dtype, dimensions, *shape = numbers
    return _DTYPES[dtype], tuple(shape[:dimensions])
