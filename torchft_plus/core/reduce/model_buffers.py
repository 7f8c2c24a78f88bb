"""Buffers that a forward changes (BatchNorm statistics, counters): reduced with the step, or kept local."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase
from operator import attrgetter

import torch
from torch import nn
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.base import Communicator, Operation
from torchft_plus.core.reduce.layout import BucketLayout, TensorSpec, plan
from torchft_plus.core.reduce.local_tensors import REDUCIBLE, local_part
from torchft_plus.core.reduce.staging import StagedBucket, Unpacking, copy_all

INTEGERS = frozenset({torch.uint8, torch.int8, torch.int32, torch.int64})
_kind_of = attrgetter("shape", "dtype", "device")


@dataclass(frozen=True, slots=True)
class BufferPlace:
    """A buffer identified by its module and key, since a forward may bind another tensor to it (``self.mean = ...``)."""

    name: str
    owner: nn.Module
    key: str

    def tensor(self) -> torch.Tensor | None:
        """Return the currently bound tensor (its local shard, for a DTensor), or None."""
        bound = self.owner._buffers.get(self.key)  # pyright: ignore[reportPrivateUsage]
        return None if bound is None else local_part(bound.detach())

    def table(self) -> dict[str, torch.Tensor | None]:
        """Return the dict in which the module binds its buffers."""
        return self.owner._buffers  # pyright: ignore[reportPrivateUsage]

    def identity(self) -> int:
        """Return a number that is equal for all places that currently hold the same tensor."""
        return id(self.owner._buffers.get(self.key))  # pyright: ignore[reportPrivateUsage]


def persistent_buffers(module: nn.Module) -> list[BufferPlace]:
    """Return all persistent buffers of ``module`` that hold a tensor, each under every name that it has."""
    return [place for place in _places(module, persistent=True) if place.tensor() is not None]


def transient_buffers(module: nn.Module) -> list[BufferPlace]:
    """Return all non-persistent buffers of ``module``, including those that hold no tensor yet."""
    return _places(module, persistent=False)


def split_shared(
    places: Sequence[BufferPlace], patterns: Sequence[str]
) -> tuple[list[BufferPlace], list[BufferPlace]]:
    """Return the buffers whose names match one of the glob ``patterns``, and the others.

    A tensor that has several names is shared under all of them if one matches.

    Raises:
        ValueError: a pattern matches no buffer.
    """
    matched: set[int] = set()
    for pattern in patterns:
        found = {place.identity() for place in places if fnmatchcase(place.name, pattern)}
        if not found:
            names = ", ".join(place.name for place in places[:20]) or "none"
            raise ValueError(
                f"shared_buffers has {pattern!r}, which matches no persistent buffer of: {names}"
            )
        matched |= found
    shared = [place for place in places if place.identity() in matched]
    return shared, [place for place in places if place.identity() not in matched]


class ModelBuffers:
    """A model's buffers in a step. Floats become the weighted mean over the contributors; integers and bools the maximum.

    A refused step rolls back all buffers, whether they are reduced or local.

    Args:
        reduced: buffers that all replicas share.
        local: buffers that are only rolled back after a refused step.
        module: the module that owns ``reduced``. Persistent buffers that are added to it later are rejected.

    Raises:
        ValueError: a buffer in ``reduced`` has a dtype that cannot be reduced.
    """

    def __init__(
        self,
        reduced: Sequence[BufferPlace],
        local: Sequence[BufferPlace] = (),
        module: nn.Module | None = None,
    ) -> None:
        self._reduced = list(reduced)
        self._all = [*reduced, *local]
        self._saved: list[torch.Tensor] = []
        self._module = module
        self._bound = [] if module is None else [submodule._buffers for submodule in module.modules()]  # pyright: ignore[reportPrivateUsage]
        self._number = self._count_bound()
        self._known = {place.name for place in ([] if module is None else persistent_buffers(module))}
        entries = [_entry(place) for place in self._reduced]
        self.layout: BucketLayout = plan(entries, flags=False)
        self._entries = entries
        self._kinds = list(map(_kind_of, self.reduced()))
        self._saved_kinds: Sequence[object] = []
        self._buckets = [
            StagedBucket(bucket, self._tensor(bucket.slots[0].index).device) for bucket in self.layout.buckets
        ]

    @torch.no_grad()
    def save(self) -> None:
        """Remember all buffers as they are before the forward."""
        held = [torch.empty(0) if tensor is None else tensor for tensor in _bound_to(self._all)]
        kinds = list(map(_kind_of, held))
        if kinds != self._saved_kinds:
            self._saved = [tensor.clone() for tensor in held]
            self._saved_kinds = kinds
        else:
            copy_all(self._saved, held)

    def saved(self) -> list[tuple[torch.Tensor, torch.Tensor]]:
        """Return each buffer (its local shard, for a DTensor) with its saved copy. Empty before the first ``save``."""
        pairs = [(place.tensor(), saved) for place, saved in zip(self._all, self._saved, strict=False)]
        return [(tensor, saved) for tensor, saved in pairs if tensor is not None]

    def reduced(self) -> list[torch.Tensor]:
        """Return the reduced buffers (local shards, for DTensors)."""
        return [self._tensor(index) for index in range(len(self._reduced))]

    def all(self) -> list[torch.Tensor]:
        """Return all reduced and local buffers that hold a tensor."""
        held = [place.tensor() for place in self._all]
        return [tensor for tensor in held if tensor is not None]

    @torch.no_grad()
    def restore(self) -> None:
        """Restore the values that ``save`` stored."""
        pairs = zip(self._saved, _bound_to(self._all), strict=False)
        alike = [(saved, tensor) for saved, tensor in pairs if tensor is not None and _alike(saved, tensor)]
        copy_all([tensor for _, tensor in alike], [saved for saved, _ in alike])

    @torch.no_grad()
    def post(self, communicator: Communicator, factor: float) -> tuple[Operation, ...]:
        """Post the reduced buffers. Floats are multiplied by ``factor``, which is 0 if this replica does not contribute."""
        bound = self._checked()
        for staged in self._buckets:
            post_bucket(staged, bound, communicator, factor)
        return tuple(staged.operation for staged in self._buckets)

    @torch.no_grad()
    def write_back(self, factor: float) -> None:
        """Write the results into the tensors that are currently bound to the buffers.

        Args:
            factor: turns the sum of a floating-point buffer into its mean.
        """
        bound = self._checked()
        for staged in self._buckets:
            tensors = [bound[slot.index] for slot in staged.bucket.slots]
            Unpacking([(staged, tensors)]).run(factor if staged.bucket.dtype in REDUCIBLE else 1)

    def _checked(self) -> list[torch.Tensor | None]:
        """Return ``_tensor`` of every reduced buffer, but not detached, and without a Python call for each."""
        bound = _bound_to(self._reduced)
        if [None if tensor is None else _kind_of(tensor) for tensor in bound] == self._kinds:
            return bound
        return list(self.reduced())

    def _tensor(self, index: int) -> torch.Tensor:
        """Return the currently bound tensor, which must have the shape, dtype and device type that the layout expects."""
        place = self._reduced[index]
        entry = self._entries[index]
        tensor = place.tensor()
        if tensor is None or _entry(place) != entry:
            now = (
                "None" if tensor is None else f"{tensor.dtype} {tuple(tensor.shape)} on {tensor.device.type}"
            )
            raise ValueError(
                f"buffer {place.name} was {entry.dtype} {entry.shape} on {entry.device_type} when the model was wrapped, and "
                f'is {now} now: keep its shape and dtype, or wrap with buffers="local"'
            )
        return tensor

    def _count_bound(self) -> int:
        """Count the buffers that hold a tensor. Cheap enough for every step."""
        return len(
            [1 for buffers in filter(None, self._bound) for buffer in buffers.values() if buffer is not None]
        )

    def check(self) -> None:
        """Check the buffers before this rank waits for its peers, which would find the same problem.

        Raises:
            ValueError: a buffer has changed its shape, dtype or device since the model was wrapped, or was added since.
        """
        self._checked()
        if self._module is None or self._count_bound() == self._number:
            return
        for place in persistent_buffers(self._module):
            if place.name not in self._known:
                raise ValueError(
                    f"buffer {place.name} was added after the model was wrapped, so it is not averaged: register it "
                    "with a tensor before DistributedDataParallel(...), or with persistent=False if it is not state, or wrap "
                    'with buffers="local"'
                )
        self._number = self._count_bound()


class FrontEndBuffers:
    """Further buffers, which a front end chooses and reduces in the rounds of a ``GradientReducer``. This base has none."""

    def step_begins(self) -> None:
        """Remember the buffers as they are before the forward."""

    def restore(self) -> None:
        """Undo the step's writes."""

    def copies(self) -> dict[str, torch.Tensor]:
        """Return the present values of the written buffers, for ``put_back``."""
        return {}

    def put_back(self, copies: dict[str, torch.Tensor]) -> None:
        """Return to the time of ``copies``."""

    def post(self, communicator: Communicator, factor: float, contributes: bool) -> tuple[Operation, ...]:
        """Post this round. See ``ModelBuffers.post`` for ``factor``."""
        return ()

    def is_stale(self) -> bool:
        """Return whether this contributor needs another round."""
        return False

    def retry(self) -> None:
        """Prepare the next round. All members of the communicator do so together."""

    def write_back(self, factor: float) -> None:
        """Take the results of a committed round. ``factor`` turns the sum of a floating-point buffer into its mean."""


def post_bucket(
    staged: StagedBucket, buffers: Sequence[torch.Tensor | None], communicator: Communicator, factor: float
) -> None:
    """Post those of ``buffers`` that belong to ``staged``. See ``ModelBuffers.post``."""
    tensors = [buffers[slot.index] for slot in staged.bucket.slots]
    if staged.bucket.dtype in REDUCIBLE:
        staged.pack(tensors, factor)
        staged.post(communicator)
    else:
        least = torch.iinfo(staged.bucket.dtype).min
        staged.pack(tensors, 1 if factor > 0 else 0, absent=least)
        staged.post(communicator, ReduceOp.MAX)


def _bound_to(places: Sequence[BufferPlace]) -> list[torch.Tensor | None]:
    bound = [place.owner._buffers.get(place.key) for place in places]  # pyright: ignore[reportPrivateUsage]
    return [
        buffer if buffer is None or type(buffer) is torch.Tensor else local_part(buffer.detach())
        for buffer in bound
    ]


def _places(module: nn.Module, persistent: bool) -> list[BufferPlace]:
    places: list[BufferPlace] = []
    for prefix, owner in module.named_modules():
        transient = owner._non_persistent_buffers_set  # pyright: ignore[reportPrivateUsage]
        for key in owner._buffers:  # pyright: ignore[reportPrivateUsage]
            if (key not in transient) == persistent:
                places.append(BufferPlace(f"{prefix}.{key}" if prefix else key, owner, key))
    return places


def _alike(saved: torch.Tensor, tensor: torch.Tensor | None) -> bool:
    return tensor is None or (saved.shape == tensor.shape and saved.dtype == tensor.dtype)


def _entry(place: BufferPlace) -> TensorSpec:
    tensor = place.tensor()
    assert tensor is not None, "only buffers that hold a tensor are reduced"
    dtype = torch.uint8 if tensor.dtype == torch.bool else tensor.dtype
    if dtype not in REDUCIBLE and dtype not in INTEGERS:
        raise ValueError(
            f'buffer {place.name} has dtype {tensor.dtype}, which cannot be reduced: wrap with buffers="local"'
        )
    return TensorSpec(place.name, tuple(tensor.shape), dtype, tensor.device.type)
