"""Sums the gradients of a group's replicated ranks within the group first, so that each rank sends one shard to other groups.

A bucket passes through three stages:

1. *Scatter*: an all-to-all within the group, after which each rank adds up its shard and keeps that sum.
2. *Offer*: a scaled copy of the sum is reduced with the same rank of the other groups. A new quorum repeats only this.
3. *Gather*: after the commit, the ranks exchange the reduced shards.

Collectives are matched by order, and the ranks of a group learn of a new quorum at different times. So nothing about a
scatter depends on the quorum: every rank scatters every bucket exactly once in each *round*. A round ends with the
leader's command to retry, or with the step, which all ranks see in the same order. A rank whose gradients or weight
change after it has scattered them reports that the round is stale, which causes that command.

On GPUs, all ranks must also launch scatters and offers in one order. On the communicator of the last commit, which every
rank has from the start of the round, they alternate. On any other one, the offers follow the end of the last scatter.

On ROCm, the offers always follow the last scatter.

Every rank instead sends all its gradients with a detected layout, trained parameters that are rank-local or DTensors, a
codec, ``exact_sums`` or DiLoCo, and for buffers and parameters that are unfrozen later. After the commit, the ranks
then average their replicated parameters, except DTensors and those under torch's DDP.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from queue import SimpleQueue
from typing import Any

import torch
from torch.distributed import ReduceOp

from torchft_plus.core.communicators.base import Communicator, Operation
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.operation import PostedOperation
from torchft_plus.core.communicators.posting_order import Place
from torchft_plus.core.device.threads import become_helper, wait_for_stream
from torchft_plus.core.process import deadlines
from torchft_plus.core.reduce.layout import Bucket
from torchft_plus.core.reduce.scale import contribution_factor
from torchft_plus.core.reduce.staging import StagedBucket
from torchft_plus.core.reduce.streams import streams_for
from torchft_plus.core.reduce.within_group import WithinGroup

_ALIGNMENT = 8
"""Shards begin at multiples of this many elements, which is at least 16 bytes."""
_LAUNCH_SLICE_S = 1.0


class ShardedBucket(StagedBucket):
    """A bucket whose values are padded to one equal shard for each rank. It is packed without a factor.

    Presence flags are not sharded. Each rank sends its own to the other groups, behind its shard.
    """

    def __init__(self, bucket: Bucket, device: torch.device, ranks: int, number: int) -> None:
        self.shard_elements = max(1, -(-bucket.flags_offset // (ranks * _ALIGNMENT))) * _ALIGNMENT
        padded = ranks * self.shard_elements
        super().__init__(replace(bucket, flags_offset=padded, elements=padded + len(bucket.slots)), device)
        self.number = number
        """The bucket's place in a round."""
        self._padding = slice(bucket.flags_offset, padded)
        self._sum = self._own_flags = self._shard = self._reduced_flags = torch.empty(0)

    @property
    def shard_bytes(self) -> int:
        """The memory of the kept sum and of the copy that is reduced."""
        dtype = self.bucket.dtype
        return self.shard_elements * (max(dtype.itemsize, 4) + dtype.itemsize)

    def values(self) -> torch.Tensor:
        """Return the packed values, or after the gather the reduced ones."""
        return self._values

    def shard(self) -> torch.Tensor:
        """Return this rank's part of the last offer's result."""
        return self._shard

    def flags(self) -> torch.Tensor:
        """Return the flags of the last offer's result."""
        return self._reduced_flags

    def add_up(self, parts: torch.Tensor | None, factors: list[float]) -> None:
        """Keep the sum of ``factors`` times the ranks' ``parts``, in at least float32. ``parts`` is None if all factors are 0."""
        wide = torch.promote_types(self.bucket.dtype, torch.float32)
        self._sum = torch.zeros(self.shard_elements, dtype=wide, device=self._device)
        self._own_flags = self._flags.clone()
        if parts is not None:
            for part, factor in zip(parts.view(len(factors), -1), factors, strict=True):
                self._sum.add_(part, alpha=factor)

    def stage(self, factor: float) -> torch.Tensor:
        """Return ``factor`` times the sum, followed by the flags. The memory is new, because a failed operation may use the old."""
        size = self.shard_elements
        flat = torch.empty(size + len(self._own_flags), dtype=self.bucket.dtype, device=self._device)
        self._shard = flat[:size]
        self._reduced_flags = flat[size:]
        torch.mul(self._sum, factor, out=self._shard)
        self._reduced_flags.copy_(self._own_flags)
        return flat

    def _writable(self) -> torch.Tensor:
        if self._flat is None:
            super()._writable()[self._padding].zero_()
        return self._memory()


class GroupShards:
    """Runs the stages of all sharded buckets of a rank. Scatters and offers run in call order on a helper thread.

    One scatter is in flight at a time, so the memory that receives is that of one bucket.

    Args:
        group: the collectives of this group. Nothing else may use them between a scatter and the commit.
        ranks: the size of the group.
        device: where the gradients are.
    """

    def __init__(self, group: WithinGroup, ranks: int, device: torch.device) -> None:
        self._group = group
        self._ranks = ranks
        self._device = device
        self._within = group.connect(device)
        self._streams = streams_for(device)
        self._serial = self._within.shares_queues or (device.type == "cuda" and torch.version.hip is not None)
        """Offers always wait for the round's last scatter, as when both communicators may share a hardware queue."""
        self._offered_on: Communicator | None = None
        self._settled: Communicator | None = None
        """The communicator of the last commit."""
        self._power = 1 << (ranks - 1).bit_length()
        """Dividing by it first is exact, and the sum cannot overflow."""
        self._buckets: list[ShardedBucket] = []
        self._lock = threading.RLock()
        self._scattered = 0
        self.weight = 0.0
        """This rank's weight in this round, as of its first scatter."""
        self.stale = False
        """Whether what this rank has scattered in this round no longer matches its gradients."""
        self._held_offers: list[Callable[[], None]] = []
        self._jobs: SimpleQueue[Callable[[], object] | None] = SimpleQueue()
        self._thread: threading.Thread | None = None
        self._failure: Exception | None = None
        self._factors: list[float] = []
        self.heaviest = 0.0
        """The largest weight among the ranks. The sums are relative to it, so that equal weights round nothing."""

    def add(self, bucket: Bucket) -> ShardedBucket:
        """Return the staging for ``bucket``, which is scattered after those that were added before."""
        self._buckets.append(ShardedBucket(bucket, self._device, self._ranks, len(self._buckets)))
        return self._buckets[-1]

    def serialize(self) -> None:
        """Never run a scatter and an offer on a GPU at the same time. Call before the first round."""
        self._serial = True

    # --- rounds ------------------------------------------------------------------------------------------------------

    def has_scattered(self, staged: StagedBucket) -> bool:
        """Return whether this round has scattered ``staged``."""
        return isinstance(staged, ShardedBucket) and staged.number < self._scattered

    def next_round(self) -> None:
        """End the round. A rank has scattered all buckets before its leader can retry or commit."""
        with self._lock:
            assert self._scattered in (0, len(self._buckets)), "a round ends only when it is complete"
            self._scattered = 0
            self.stale = False

    @torch.no_grad()
    def abandon_round(self) -> None:
        """End the round of a refused step. Other ranks may have scattered more, so send zeros for the rest."""
        with self._lock, self._streams.packing(self._streams.producers()):
            for staged in self._buckets[self._scattered :]:
                staged.pack([], 0)
                self.scatter(staged, 0.0)
            self.next_round()
        self.wait_for_scatters()  # The script's next collective must not overtake them.

    def wait_for_scatters(self) -> None:
        """On a GPU, block until the scatters that were started have ended. Any thread."""
        if self._device.type == "cuda" and self._thread is not None:
            self._submit((scattered := PostedOperation()).finish)
            self._group.wait(scattered)

    def raise_if_failed(self) -> None:
        """Raise the error that has ended a scatter, if any. The group cannot continue then."""
        if self._failure is not None:
            raise self._failure

    # --- the stages --------------------------------------------------------------------------------------------------

    def scatter(self, staged: ShardedBucket, weight: float) -> None:
        """Start to scatter a bucket that was packed on the current stream. ``weight`` is this rank's."""
        with self._lock:
            assert staged.number == self._scattered, "buckets are scattered in their order"
            packed = self._streams.mark()
            if not self._scattered:
                self.weight = weight
                self._submit(partial(self._exchange_weights, weight, packed))
            self._submit(partial(self._scatter, staged, packed))
            self._scattered += 1
            self._release_offers()

    def offer(self, staged: ShardedBucket, communicator: Communicator, scale_exponent: int) -> None:
        """Reduce the shard of a scattered bucket with the other groups, in the next place of the communicator's order.

        The result is the sum of the groups' weighted means, scaled as in the ``scale`` module. For a lone group it is
        the weighted mean divided by ``heaviest``.
        """
        place = communicator.reserve(last=True) if communicator.spec.world_size > 1 else None
        operation = staged.operation = PostedOperation()
        with self._lock:
            self._offered_on = communicator
            self._held_offers.append(
                partial(self._offer, staged, communicator, scale_exponent, place, operation)
            )
            self._release_offers()

    @torch.no_grad()
    def gather(self) -> None:
        """After the commit, give every bucket all reduced shards, and the flags of all ranks. This is a collective."""
        self._settled = self._offered_on
        within = self._within
        flags = [staged.flags() for staged in self._buckets]
        present = torch.cat(flags).gt(0).to(torch.int32)
        operations = [within.all_gather(staged.values(), staged.shard()) for staged in self._buckets]
        for operation in reversed([*operations, within.allreduce(present, ReduceOp.MAX)]):
            self._group.wait(operation)
        for staged, merged in zip(
            self._buckets, present.split([len(bucket_flags) for bucket_flags in flags]), strict=True
        ):
            if not staged.had_all:
                staged.flags().copy_(merged)  # pyright: ignore[reportUnknownArgumentType]
        if not all(staged.had_all for staged in self._buckets):
            wait_for_stream(self._device)  # The flags are read on another stream.

    def close(self) -> None:
        """End the helper thread. Close the group's collectives first, which ends a wait."""
        self._jobs.put(None)
        if self._thread is not None:
            self._thread.join(deadlines.CLOSE_S)

    # --- the helper thread -------------------------------------------------------------------------------------------

    def _alternates(self) -> bool:
        communicator = self._offered_on
        if self._device.type != "cuda":
            return True
        if self._serial or communicator is None:
            return False
        return communicator is self._settled and communicator.launches_ahead

    def _await_launches(self) -> None:
        """Let the earlier collectives between groups go first. Their communicator's deadline ends this wait."""
        communicator = self._offered_on if self._device.type == "cuda" else None
        while communicator is not None and not communicator.wait_for_launches(_LAUNCH_SLICE_S):
            pass

    def _release_offers(self) -> None:
        if self._alternates() or self._scattered == len(self._buckets):
            for offer in self._held_offers:
                self._submit(offer)
            self._held_offers.clear()

    def _submit(self, job: Callable[[], object]) -> None:
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="gradient shards", daemon=True)
            self._thread.start()
        self._jobs.put(job)

    @torch.no_grad()
    def _run(self) -> None:
        become_helper("shards")
        while (job := self._jobs.get()) is not None:
            try:
                job()
            except Exception as error:  # noqa: BLE001 - raised on the training thread
                self._fail(error)

    def _fail(self, error: Exception) -> None:
        """Also abort, because the other ranks are waiting for this one."""
        self._failure = self._failure or error
        self._within.abort(str(self._failure))

    def _exchange_weights(self, weight: float, packed: Any) -> None:
        self._await_launches()
        self._streams.follow(packed)  # This also follows the script's collectives.
        own = torch.full((1,), weight, dtype=torch.float64, device=self._device)
        gathered = own.new_empty(self._ranks)
        self._group.wait(self._within.all_gather(gathered, own))
        weights: list[float] = gathered.tolist()  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]
        self.heaviest = max(weights)
        self._factors = [rank_weight and rank_weight / self.heaviest / self._power for rank_weight in weights]

    def _scatter(self, staged: ShardedBucket, packed: Any) -> None:
        if self._failure is not None:
            return
        self._await_launches()
        self._streams.follow(packed)
        parts = torch.empty_like(staged.values()) if self.heaviest else None
        if parts is not None:
            self._group.wait(self._within.all_to_all(parts, staged.values()))
        staged.add_up(parts, self._factors)

    def _offer(
        self,
        staged: ShardedBucket,
        communicator: Communicator,
        scale_exponent: int,
        place: Place | None,
        operation: PostedOperation,
    ) -> None:
        try:
            self.raise_if_failed()
            to_mean = self._power / self._ranks
            if place is None:
                staged.stage(to_mean)
                wait_for_stream(self._device)
                operation.finish()
                return
            factor = contribution_factor(self.heaviest, communicator.spec.world_size, scale_exponent)
            posted = communicator.allreduce(staged.stage(factor * to_mean), ReduceOp.SUM, place)
            posted.add_done_callback(partial(_forward, posted, operation))
        except Exception as error:  # noqa: BLE001 - raised on the training thread
            self._fail(error)
            failure = CommunicatorError(f"the sum within the group failed: {self._failure}")
            communicator.abort(str(failure))  # Later operations are waiting for the place.
            operation.finish(failure)


def _forward(posted: Operation, operation: PostedOperation) -> None:
    operation.finish(posted.error)
