"""Collectives among the ranks of one replica group. They do not need ``torch.distributed`` to be initialised."""

from __future__ import annotations

import contextlib
import functools
import json
import logging
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from operator import attrgetter
from typing import Any, NoReturn, cast

import torch
from torch.distributed import DistError, HashStore, ReduceOp, Store

from torchft_plus.core.communicators.backends import backend, gpu_backend
from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec, Operation
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.gloo import GlooBackend
from torchft_plus.core.communicators.rendezvous import StoreRendezvous
from torchft_plus.core.communicators.stopwatch import Stopwatch
from torchft_plus.core.communicators.stores import SealedStore
from torchft_plus.core.process import deadlines
from torchft_plus.core.reduce.layout import Bucket, TensorSpec, plan

logger = logging.getLogger(__name__)

_POLL_S = 0.002
_LOOK_S = 0.1
_REPORT_EVERY_S = 60.0
_kind_of = attrgetter("shape", "dtype", "device")


class WithinGroup:
    """Collectives within one group. All its ranks must make the same calls in the same order, on their training threads.

    Args:
        store: the group's store, with keys that are unique to this incarnation of the group.
        rank, ranks: rank within the group, and size of the group.
        host: address to bind.
        timeout_ms: limit for each wait.
        check: raises if the group has lost a rank. Its argument is a failure that was seen here, or "".
    """

    def __init__(
        self,
        store: Store | SealedStore,
        rank: int,
        ranks: int,
        host: str,
        timeout_ms: int,
        check: Callable[[str], None],
    ) -> None:
        self._store = store
        self._rank = rank
        self._ranks = ranks
        self._host = host
        self._timeout_ms = timeout_ms
        self._check = check
        self._communicators: dict[torch.device, Communicator] = {}

    def exchange(self, topic: str, value: object) -> list[Any]:
        """Return the JSON values of all ranks. It goes through the store, so it is for rare events."""
        keys = [f"{topic}/{rank}" for rank in range(self._ranks)]
        self._store.set(keys[self._rank], json.dumps(value))
        self._wait_for(dict(enumerate(keys)))
        values = [json.loads(text) for text in self._store.multi_get(keys)]
        # Rank 0 may serve the store and exit right after this call, so it returns last.
        if self._rank:
            with contextlib.suppress(DistError):
                self._store.set(f"{keys[self._rank]}/read", "")
        else:
            self._wait_for({rank: f"{key}/read" for rank, key in enumerate(keys) if rank})
        return values

    def connect(self, device: torch.device) -> Communicator:
        """Return the communicator for ``device``, which the first call builds."""
        if device not in self._communicators:
            spec = CommunicatorSpec(
                store=HashStore(),
                rendezvous=StoreRendezvous(
                    self._store, self._rank, f"communicator {len(self._communicators)}/"
                ),
                rank=self._rank,
                world_size=self._ranks,
                quorum_id=0,
                timeout_ms=self._timeout_ms,
                name="the ranks of this group",
            )
            maker = GlooBackend(self._host) if device.type == "cpu" else backend(gpu_backend())
            try:
                self._communicators[device] = maker.create(spec)
            except CommunicatorError as error:
                self._fail(str(error))
        return self._communicators[device]

    @torch.no_grad()
    def copy_from_first(self, tensor: torch.Tensor) -> None:
        """Overwrite ``tensor`` with its exact value on rank 0."""
        flat = tensor.detach().clone(memory_format=torch.contiguous_format).reshape(-1)
        data = flat.view(torch.uint8)
        if self._rank:
            data.zero_()
        self.wait(self.connect(tensor.device).allreduce(data))
        if self._rank:
            tensor.copy_(flat.view(tensor.shape))

    def on_any_rank(self, flags: Sequence[bool], device: torch.device) -> list[bool]:
        """For each flag, whether some rank has set it."""
        tensor = torch.tensor(flags, dtype=torch.int32, device=device)
        self.wait(self.connect(device).allreduce(tensor, ReduceOp.MAX))
        return tensor.bool().tolist()  # pyright: ignore[reportUnknownMemberType, reportUnknownVariableType]

    @torch.no_grad()
    def average(self, tensors: Sequence[torch.Tensor], share: float = 1.0) -> None:
        """Replace floating tensors by the mean over the ranks of ``share`` times each, and others by the maximum."""
        tensors = [tensor for tensor in tensors if tensor.numel()]
        for bucket in _buckets(tuple(map(_kind_of, tensors))):
            own = [tensors[slot.index] for slot in bucket.slots]
            padded = -(-bucket.elements // self._ranks) * self._ranks
            floating = bucket.dtype.is_floating_point
            flat = torch.zeros(padded, dtype=bucket.dtype if floating else torch.int64, device=own[0].device)
            views: list[torch.Tensor] = cast(Any, torch._C)._nn.unflatten_dense_tensors(flat, own)  # pyright: ignore[reportPrivateUsage]
            if share or not floating:
                torch._foreach_copy_(views, own)  # pyright: ignore[reportPrivateUsage]
            if floating and share not in (0, 1):
                flat.mul_(share)
            if floating:
                self._mean(flat)
            else:
                self.wait(self.connect(flat.device).allreduce(flat, ReduceOp.MAX))
            torch._foreach_copy_(own, views)  # pyright: ignore[reportPrivateUsage]

    def wait(self, operation: Operation) -> None:
        """Wait for an operation, at most until the communicator's deadline, and raise if it fails. Any thread."""
        ended = _ending(operation)
        while not ended.wait(_LOOK_S):
            self._check("")
        if operation.error is not None:
            self._fail(str(operation.error))

    def close(self, wait: bool) -> None:
        """Free the communicators. With ``wait``, slower ranks get a moment to finish their last operation."""
        communicators = self._communicators
        self._communicators = {}
        for device, communicator in communicators.items():
            if wait:
                _ending(communicator.allreduce(torch.zeros(1, device=device))).wait(deadlines.CLOSE_S)
            communicator.retire()

    def _wait_for(self, keys: Mapping[int, str]) -> None:
        """Wait until each of these ranks has set its key."""
        watch = Stopwatch(_LOOK_S)
        limit_s = self._timeout_ms / 1000
        report_s = _REPORT_EVERY_S
        while not self._store.check(list(keys.values())):
            self._check("")
            waited_s = watch.tick()
            is_overdue = waited_s > min(limit_s, report_s)
            missing = self._missing(keys) if is_overdue else ""
            if missing:
                if waited_s > limit_s:
                    self._fail(
                        f"{missing} did not reach the same step within {self._timeout_ms} ms"
                        " (if that is expected, raise busy_timeout_ms)"
                    )
                logger.warning("rank %d has waited %.0f s for %s of its group", self._rank, waited_s, missing)
                report_s *= 2
            time.sleep(min(_LOOK_S, max(_POLL_S, waited_s / 10)))

    def _missing(self, keys: Mapping[int, str]) -> str:
        return ", ".join(f"rank {rank}" for rank, key in keys.items() if not self._store.check([key]))

    def _mean(self, flat: torch.Tensor) -> None:
        """Replace ``flat`` by its mean over the group's ranks.

        Each rank adds up one part in rank order, because an all-reduce may round differently on another group's hardware.
        """
        communicator = self.connect(flat.device)
        parts = torch.empty_like(flat)
        self.wait(communicator.all_to_all(parts, flat))
        # Dividing by a power of two first is exact, and the sum cannot overflow.
        power = 1 << (self._ranks - 1).bit_length()
        wide = torch.promote_types(flat.dtype, torch.float32)
        total = torch.zeros(len(flat) // self._ranks, dtype=wide, device=flat.device)
        for part in parts.view(self._ranks, -1):
            total.add_(part, alpha=1 / power)
        self.wait(communicator.all_gather(flat, total.div_(self._ranks / power).to(flat.dtype)))

    def _fail(self, reason: str) -> NoReturn:
        self._check(reason)
        raise CommunicatorError(f"the ranks of this group cannot reach each other: {reason}")


@functools.lru_cache(maxsize=8)
def _buckets(kinds: tuple[tuple[torch.Size, torch.dtype, torch.device], ...]) -> tuple[Bucket, ...]:
    entries = [TensorSpec("", tuple(shape), dtype, device.type) for shape, dtype, device in kinds]
    return plan(entries, flags=False).buckets


def _ending(operation: Operation) -> threading.Event:
    ended = threading.Event()
    operation.add_done_callback(ended.set)
    return ended
