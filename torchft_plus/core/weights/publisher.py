"""The learner's side: copies committed weights to host memory, and offers them to readers."""

from __future__ import annotations

import contextlib
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace

import torch
import xxhash

from lighthouse.common.addresses import NAME_RULE, is_name
from lighthouse.common.messages import Head
from lighthouse.common.security import Security
from lighthouse.pb import lighthouse_pb2 as pb
from torchft_plus.core.device.threads import become_helper, record_event
from torchft_plus.core.internals.check import Feature, require
from torchft_plus.core.process import deadlines
from torchft_plus.core.state.errors import StateError
from torchft_plus.core.weights.lighthouse_reporter import LighthouseReporter, held
from torchft_plus.core.weights.manifest import Manifest, Version, digest_of, identity
from torchft_plus.core.weights.server import Part, PartStore, WeightServer, allocate
from torchft_plus.core.weights.tensors import Tensors, lay_out


@dataclass(frozen=True, slots=True)
class Learner:
    """A rank's place in its run."""

    lighthouse_address: str
    job_id: str
    replica_id: str
    group_rank: int
    group_world_size: int
    host: str
    security: Security


@dataclass(frozen=True, slots=True)
class _Copy:
    version: Version
    published_s: float
    part: Part


class Publisher:
    """Offers one set of weights to ``WeightReader``s. ``Manager.publish`` creates it.

    It keeps two copies in host memory and overwrites one of them, so readers always find a version. The training
    thread only copies, and on a GPU only queues the copies. Checksums, reports to the Lighthouse and downloads run on
    other threads.
    """

    def __init__(
        self,
        name: str,
        source: Tensors,
        every: int | None,
        dtype: torch.dtype | None,
        learner: Learner,
        committed: Callable[[], Head | None],
        before_step: Callable[[], Iterable[tuple[torch.Tensor, torch.Tensor]]] = tuple,
        first_quorum_id: Callable[[], int] = int,
    ) -> None:
        require(Feature.PUBLISHING)
        if not (type(name) is str and is_name(name)):
            raise ValueError(f"the name of published weights is {name!r:.60}: give {NAME_RULE}")
        if every is not None and (type(every) is not int or every < 1):
            raise ValueError(f"every is {every!r}: give a number of steps from 1, or None to publish by hand")
        if dtype not in (None, torch.bfloat16, torch.float16, torch.float32, torch.float64):
            raise ValueError(f"dtype is {dtype!r}: give torch.bfloat16, float16, float32, float64 or None")
        self.name = name
        self.closed = False
        self._lay_out = lambda: lay_out(source, dtype, learner.group_rank, learner.group_world_size)
        self._lay_out()  # Refuse unsupported tensors now, not in the middle of the run.
        self._every = every
        self._learner = learner
        self._committed = committed
        self._before_step = before_step
        """Returns the buffers that the running step may have changed, each with its committed value."""
        self._first_quorum_id = first_quorum_id
        self._head: Head | None = None
        self._postponed = False
        self._copies: tuple[_Copy, ...] = ()
        """Oldest first."""
        self._hashing: threading.Thread | None = None
        self._store = PartStore()
        self._server = WeightServer(self._store, learner.host, learner.security)
        self._reporter = LighthouseReporter(
            learner.lighthouse_address, learner.security, deadlines.WEIGHTS_SOURCE_S, self._report
        )

    @property
    def version(self) -> Version | None:
        """The last published version, or None. In a group of several ranks, its digest covers only this rank's part."""
        self._finish_hashing()
        return self._copies[-1].version if self._copies else None

    @property
    def sent_bytes(self) -> int:
        """The bytes of tensors that this rank has sent to readers."""
        return self._store.sent_bytes

    def publish(self) -> bool:
        """Publish the weights of the last committed step. Call it on every rank, after the step's last update.

        Returns:
            True if that step is published. False before the first step, or if the Manager has not seen the step's
            update yet: the weights are then published when the next step begins. Also False while this group is
            recovering, when only the other groups publish.
        """
        if self.closed:
            raise StateError(f"the publisher of {self.name!r} is closed")
        head = self._committed()
        self._postponed = head is None
        if head is not None and head != self._head:
            self._copy(head)
        return head is not None

    def step_begins(self, recovered: bool) -> None:
        """Publish if a version is due. The Manager calls this. ``recovered`` means that the state came from peers."""
        head = self._committed()
        if head is not None and not self.closed:
            is_first = self._head is None and not recovered
            if self._postponed or (self._every is not None and (is_first or head.step % self._every == 0)):
                self.publish()
        self._postponed = False

    def close(self) -> None:
        """Stop serving and free the copies. ``Manager.shutdown`` calls this."""
        if not self.closed:
            self.closed = True
            self._finish_hashing()
            self._server.close()
            self._reporter.close()
            self._keep(())

    def _copy(self, head: Head) -> None:
        self._finish_hashing()
        layout, tensors = self._lay_out()
        gpus = {tensor.device for _, tensor in tensors if tensor.is_cuda}
        published_s = time.monotonic()
        memory = self._free_memory(layout, pin=bool(gpus))
        saved = {identity(buffer): before for buffer, before in self._before_step()}
        with torch.inference_mode():
            for shard, tensor in tensors:
                source = saved.get(identity(tensor), tensor) if saved else tensor
                # A non-blocking copy casts on the GPU. It runs on the training stream, ahead of the next update.
                shard.view(memory).copy_(source, non_blocking=tensor.is_cuda)
        copied = [record_event(gpu) for gpu in gpus]
        self._head = head
        self._hashing = threading.Thread(
            target=self._offer,
            args=(head, published_s, layout, memory, copied),
            name="weights-hash",
            daemon=True,
        )
        self._hashing.start()

    def _free_memory(self, layout: Manifest, pin: bool) -> torch.Tensor:
        """Withdraw one of two copies, and return memory for the next one.

        The older copy stays while it is being downloaded. Otherwise a reader that needs longer than two intervals
        would never finish.
        """
        if len(self._copies) == 2:
            with self._store.changed:
                kept, freed = self._copies if self._copies[0].part.sessions else self._copies[::-1]
                self._keep((kept,))
            if freed.part.manifest.shards == layout.shards:
                return freed.part.memory
            del freed
        # The gaps between tensors must be zero in all groups.
        if pin:
            with contextlib.suppress(RuntimeError):  # Too much memory is already pinned.
                return torch.zeros(layout.size_bytes, dtype=torch.uint8, device="cpu", pin_memory=True)
        return allocate(layout.size_bytes)

    def _offer(
        self,
        head: Head,
        published_s: float,
        layout: Manifest,
        memory: torch.Tensor,
        copied: list[torch.Event],
    ) -> None:
        if copied:
            become_helper("weights")
        for event in copied:
            event.synchronize()
        data = memory.numpy().data
        pieces = range(-(-layout.size_bytes // layout.piece_bytes))
        checksums = [xxhash.xxh3_128_hexdigest(data[layout.piece(index)]) for index in pieces]
        manifest = replace(layout, checksums=checksums)
        encoded = manifest.to_bytes()
        part = Part(digest_of(encoded), encoded, manifest, memory)
        version = Version(head, part.digest, self._first_quorum_id())
        self._keep((*self._copies, _Copy(version, published_s, part)))
        self._reporter.report_now()

    def _keep(self, copies: tuple[_Copy, ...]) -> None:
        self._copies = copies
        # If two copies are equal, readers get the older one, which is then not overwritten.
        self._store.offer(copy.part for copy in reversed(copies))

    def _finish_hashing(self) -> None:
        if self._hashing is not None:
            self._hashing.join()

    def _report(self) -> pb.WeightsRequest:
        own = self._learner
        learner = pb.WeightsLearner(
            replica_id=own.replica_id,
            group_rank=own.group_rank,
            group_world_size=own.group_world_size,
            parts=[held(copy.version, copy.published_s) for copy in self._copies],
        )
        return pb.WeightsRequest(
            job_id=own.job_id, name=self.name, address=self._server.address, learner=learner
        )
