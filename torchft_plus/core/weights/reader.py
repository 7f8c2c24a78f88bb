"""The reader's side: finds the newest version, downloads it whole, and only then loads it."""

from __future__ import annotations

import atexit
import contextlib
import logging
import math
import os
import secrets
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from typing import NoReturn

import torch
from torch.distributed.tensor import DTensor

from lighthouse.common.addresses import (
    BIND_VARIABLE,
    IN_FILE,
    NAME_RULE,
    candidates,
    is_name,
    numeric,
    parse_address,
    route_to,
)
from lighthouse.common.messages import Head
from lighthouse.common.security import Security, with_token
from lighthouse.pb import lighthouse_pb2 as pb
from torchft_plus.core.process import deadlines
from torchft_plus.core.state.errors import StateError, UnsupportedStateError
from torchft_plus.core.state.model.memory import is_expanded, local_tensor
from torchft_plus.core.weights.download import Download, Incomplete
from torchft_plus.core.weights.lighthouse_reporter import RETRY_PAUSE_S, LighthouseReporter, held
from torchft_plus.core.weights.manifest import (
    FullTensor,
    Manifest,
    Version,
    WeightMismatchError,
    difference,
    join,
    version_digest,
)
from torchft_plus.core.weights.server import Part, PartStore, WeightServer, allocate
from torchft_plus.core.weights.tensors import Tensors, named_tensors

logger = logging.getLogger(__name__)

WORKER_VARIABLE = "TORCHFT_PLUS_WORKER"
_POLL_S = 1.0
_COPY_THREADS = 4
_BYTES_PER_THREAD = 16 << 20
_ATTEMPTS = 3
"""A call makes this many attempts to download, even if ``wait_s`` has passed."""


@dataclass(frozen=True, slots=True)
class _Staged:
    """A version that is downloaded and verified."""

    version: Version
    published_s: float
    tensors: dict[str, FullTensor]
    parts: list[Part]

    def copy(self, name: str, into: torch.Tensor) -> torch.Tensor:
        with torch.inference_mode():  # It allows writing to inference tensors too.
            for rank, shard in self.tensors[name].blocks:
                shard.within(into).copy_(shard.view(self.parts[rank].memory))
        return into

    def load(self, target: dict[str, torch.Tensor]) -> None:
        """Copy all tensors. On one thread, a copy in host memory takes more than half as long as the download."""
        size_bytes = sum(tensor.nbytes for tensor in target.values())
        threads = min(_COPY_THREADS, os.cpu_count() or 1, size_bytes // _BYTES_PER_THREAD)
        if (
            threads > 1
            and torch.get_num_threads() == 1
            and all(destination.is_cpu for destination in target.values())
        ):
            with ThreadPoolExecutor(threads, "weights-copy") as pool:
                list(pool.map(self.copy, target, target.values()))
        else:
            for name, tensor in target.items():
                self.copy(name, tensor)


class WeightReader:
    """Follows the weights that learners publish with ``Manager.publish``.

    A reader needs no Manager or process group, and may start, freeze or die at any time. It downloads a whole
    version into one copy in host memory before it changes anything, and serves that copy to other readers. Use it
    from one thread, in the process that created it.

    The first two readers download a version from all learners at once. Each later reader downloads from two earlier
    ones, which pass on every 4 MiB piece as it arrives. A reader whose sources fail or stall turns to the learners. It
    serves on the interface that leads to the Lighthouse, or on ``TORCHFT_PLUS_BIND``.

    Versions never go back by ``version.head.order``, except after a total loss: readers then follow as soon as the
    learners publish the step from which they resume. After a restart of the Lighthouse, learners and readers report
    again within two seconds.

    Example::

        reader = WeightReader("policy", actor)
        reader.update(wait_s=600)       # the first version
        while True:
            collect(actor, reader.version.step)
            reader.update()             # a newer one, if there is any

    Args:
        name: The name under which the weights are published.
        target: What ``update`` loads into: a module, a mapping of tensors and modules, or a function that returns
            either. ``stream`` needs none.
        lighthouse_addr: The Lighthouse's address. Default: ``TORCHFT_LIGHTHOUSE``.
        job_id: The learners' job. Default: ``TORCHFT_PLUS_JOB_ID``, or "default".
        worker: This reader's name in the status. Default: ``TORCHFT_PLUS_WORKER``, or the host and process id.
        security: The read-only token or the run's, and TLS settings. Default: from the environment.
        serve: Whether to serve other readers. Pass False if they cannot connect to this host.
        timeout_s: How long the Lighthouse or a source may stay silent.

    Raises:
        ValueError: An argument or environment variable is missing or invalid.
    """

    def __init__(
        self,
        name: str,
        target: Tensors | None = None,
        *,
        lighthouse_addr: str | None = None,
        job_id: str | None = None,
        worker: str | None = None,
        security: Security | None = None,
        serve: bool = True,
        timeout_s: float = deadlines.WEIGHTS_SOURCE_S,
    ) -> None:
        self.name, self._target, self._pid = name, target, os.getpid()
        self._lighthouse = lighthouse_addr or os.environ.get("TORCHFT_LIGHTHOUSE", "")
        self._job_id = job_id or os.environ.get("TORCHFT_PLUS_JOB_ID") or "default"
        self._worker = worker or os.environ.get(WORKER_VARIABLE) or f"{socket.gethostname()}-{self._pid}"
        for field, value in (("name", name), ("job_id", self._job_id), ("worker", self._worker)):
            if not (type(value) is str and is_name(value)):
                raise ValueError(f"the reader's {field} is {value!r:.60}: give {NAME_RULE}")
        if not self._lighthouse:
            raise ValueError(
                "no Lighthouse address: set TORCHFT_LIGHTHOUSE=host:port, or pass lighthouse_addr"
            )
        if not self._lighthouse.startswith(IN_FILE):
            candidates(self._lighthouse)
        if not 1 <= timeout_s <= 86_400:
            raise ValueError(f"timeout_s is {timeout_s}: give 1 to 86400 seconds")
        if target is not None:
            self._target_tensors(target)
        self._security = with_token(security).read_only()
        self._host = numeric(host) if (host := os.environ.get(BIND_VARIABLE)) else ""
        self._serves = serve
        self._timeout_s = timeout_s
        self._id = secrets.token_hex(16)
        self._held: tuple[Version, float] | None = None
        """The last version that was delivered whole, and when it was published. Only newer ones are requested."""
        self._unfinished: _Staged | None = None
        """A version that was delivered only in part, so that the model holds a mixture."""
        self._streamed: _Staged | None = None
        """The held version, if it was streamed and not loaded into the target."""
        self._memory = allocate(0)
        self._parts: list[Part] = []
        self._direct = self._closed = False
        self.received_bytes: dict[str, int] = {}
        """The bytes that each learner or reader sent in the last download, by address."""
        self._store = PartStore()
        self._server: WeightServer | None = None
        self._reporter = LighthouseReporter(self._lighthouse, self._security, timeout_s, self._report)
        self._reporter.report_now()
        atexit.register(self.close)

    @property
    def version(self) -> Version | None:
        """The version that was last loaded or streamed to its end.

        None before the first, and while a stream or an interrupted copy has delivered only part of a version.
        """
        return None if self._unfinished else self._held and self._held[0]

    def update(self, wait_s: float = 0.0, at_least: int | None = None) -> Version | None:
        """Load the newest version into the target, in place. Floating-point tensors keep the target's dtype.

        Args:
            wait_s: How long to wait for a newer version. A download that has begun may take longer.
            at_least: Accept only a version of this step or a later one.

        Returns:
            The new version. None if there is none, or if the Lighthouse or the sources cannot be reached. The
            target is then unchanged.

        Raises:
            WeightMismatchError: The target's names, shapes or dtypes differ from the published ones, or it ties
                tensors that the learners do not. It is unchanged.
            LighthouseRefused: The token or the TLS settings are wrong.
        """
        if self._target is None:
            raise ValueError("update() needs a model to load into: pass it to WeightReader, or use stream()")
        staged = self._stage(wait_s, at_least, self._unfinished or self._streamed)
        if staged is None:
            return None
        target = self._check(staged.tensors)  # It may have changed during the download.
        self._unfinished = staged
        staged.load(target)
        self._hold(staged, streamed=False)
        return staged.version

    def stream(self, wait_s: float = 0.0, at_least: int | None = None) -> Iterator[tuple[str, torch.Tensor]]:
        """Download the newest version, and yield its names and whole tensors for an engine's own loader.

        Nothing is yielded before the whole version is verified, or if ``update`` would return None. The tensors are
        new CPU tensors in the published dtype. ``version`` is None from the first tensor until the iteration ends.
        After an abandoned stream, the next call starts over, even if the learners are gone. Arguments and errors are
        those of ``update``.
        """
        staged = self._stage(wait_s, at_least, self._unfinished)
        if staged is None:
            return
        self._unfinished = staged
        for name, whole in staged.tensors.items():
            if self._parts is not staged.parts or self._unfinished is not staged:
                raise StateError(
                    "this stream was overtaken by a later call of its reader: finish each stream first"
                )
            yield name, staged.copy(name, torch.empty(whole.shape, dtype=whole.dtype, device="cpu"))
        if self._unfinished is staged:
            self._hold(staged, streamed=True)

    def close(self) -> None:
        """Stop serving other readers, and free the copy. The target keeps its values."""
        if self._closed or os.getpid() != self._pid:
            return
        self._closed = True
        atexit.unregister(self.close)
        self._reporter.close()
        self._store.offer(())
        if self._server is not None:
            self._server.close()
        self._drop_parts()
        self._memory = allocate(0)

    def __enter__(self) -> WeightReader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __reduce__(self) -> NoReturn:
        raise TypeError("a WeightReader cannot be pickled or copied: create it in the process that uses it")

    def _drop_parts(self) -> None:
        """Forget the downloaded version. The list is emptied in place, so that no ``_Staged`` keeps its memory."""
        self._parts.clear()
        self._parts = []

    def _hold(self, staged: _Staged, streamed: bool) -> None:
        self._held = (staged.version, staged.published_s)
        self._unfinished = None
        self._streamed = staged if streamed else None
        self._reporter.report_now()

    def _stage(self, wait_s: float, at_least: int | None, owed: _Staged | None) -> _Staged | None:
        """Find and download a newer version, trying other sources and versions after a failure.

        ``owed`` is a version that the caller has not received whole. It is returned without waiting if nothing newer
        is offered and it is still in memory.
        """
        if self._closed or os.getpid() != self._pid:
            raise StateError(
                "this WeightReader is closed, or was created in another process: create a new one"
            )
        if math.isnan(wait_s) or wait_s < 0:
            raise ValueError(f"wait_s is {wait_s}: give 0 or more seconds")
        if at_least is not None and not (type(at_least) is int and 0 <= at_least < 2**63):
            raise ValueError(f"at_least is {at_least!r}: give a step, or None")
        end_s = time.monotonic() + wait_s
        attempts = 0
        failed: list[pb.WeightsSource] = []
        try:
            while True:
                # The Lighthouse may name this reader as a source before its reply arrives here.
                self._store.offer(more_coming=True)
                # A later download has taken its memory, or the caller now needs a newer step.
                if owed and (owed.parts is not self._parts or owed.version.step < (at_least or 0)):
                    owed = None
                reply = self._ask(0.0 if owed else end_s, at_least or 0, failed)
                if reply is not None and reply.HasField("head"):
                    staged = self._download(reply, failed)
                    # Another reader drops a version when it moves on, but learners keep it for a slow download.
                    self._direct = staged is None
                    if staged is not None:
                        return staged
                    if (attempts := attempts + 1) < _ATTEMPTS:
                        continue
                elif owed:
                    # A new object, by which an abandoned stream knows that it is overtaken.
                    return replace(owed)
                else:
                    failed.clear()
                if (left_s := end_s - time.monotonic()) <= 0:
                    return None
                if reply is None:
                    time.sleep(min(RETRY_PAUSE_S, left_s))
        finally:
            self._store.offer()

    def _ask(self, end_s: float, at_least: int, failed: list[pb.WeightsSource]) -> pb.WeightsReply | None:
        if self._reporter.is_down:  # Its thread keeps trying, so that the caller does not wait for a timeout.
            return None
        if self._serves and self._server is None:
            with contextlib.suppress(OSError, ValueError):  # The Lighthouse's address is not known yet.
                self._host = self._host or route_to(*parse_address(candidates(self._lighthouse)[0]))
            if self._host:
                self._server = WeightServer(self._store, self._host, self._security)
        wait_ms = math.ceil(1000 * max(0.0, min(_POLL_S, end_s - time.monotonic())))
        query = pb.WeightsQuery(at_least=at_least, wait_ms=wait_ms, direct=self._direct, failed=failed)
        return self._reporter.call(self._report(query))

    def _download(self, reply: pb.WeightsReply, failed: list[pb.WeightsSource]) -> _Staged | None:
        """Make one attempt. If it fails, add the learners that failed to ``failed``."""
        published_s = time.monotonic() - reply.age_ms / 1000
        head = Head(reply.head.step, reply.head.quorum_id, reply.head.digest)
        download = Download(reply, self._security, self._timeout_s)
        try:
            known = {part.digest: part.encoded for part in self._parts}
            encoded = {digest: known.get(digest) or download.manifest(digest) for digest in reply.digests}
            manifests = {digest: Manifest.parse(data) for digest, data in encoded.items()}
            tensors = join([manifests[digest] for digest in reply.digests])
            self._check(tensors)
            parts = self._allocate(encoded, manifests)
            self._parts = [parts[digest] for digest in reply.digests]
            self._store.offer(self._parts, more_coming=True)
            download.fill(list(parts.values()), self._store)
        except Incomplete:
            errors = dict(download.errors)
            failed += [source for source in reply.learners if source.address in errors]
            reasons = "; ".join(f"{address}: {reason}" for address, reason in list(errors.items())[:4])
            logger.warning("step %d of %r could not be downloaded (%s)", head.step, self.name, reasons)
            return None
        finally:
            download.close()
        self.received_bytes = download.received_bytes
        version = Version(head, version_digest(reply.digests), reply.first_quorum_id)
        return _Staged(version, published_s, tensors, self._parts)

    def _allocate(self, encoded: dict[str, bytes], manifests: dict[str, Manifest]) -> dict[str, Part]:
        """Return the parts to download into. A repeated attempt keeps the pieces that it has."""
        if {part.digest for part in self._parts} == manifests.keys():
            return {part.digest: part for part in self._parts}
        self._drop_parts()
        self._store.offer((), more_coming=True)
        sizes = [manifest.size_bytes for manifest in manifests.values()]
        if sum(sizes) != len(self._memory):
            self._memory = allocate(sum(sizes))
        return {
            digest: Part(digest, encoded[digest], manifest, memory, set(range(len(manifest.checksums))))
            for (digest, manifest), memory in zip(manifests.items(), self._memory.split(sizes), strict=True)
        }

    def _check(self, published: dict[str, FullTensor]) -> dict[str, torch.Tensor]:
        """Return the target's tensors, if there is a target. Raises WeightMismatchError."""
        if self._target is None:
            return {}
        target = self._target_tensors(self._target)
        if (found := difference(published, target)) is not None:
            raise WeightMismatchError(f"the weights {self.name!r} do not fit this reader's model: {found}")
        return target

    def _target_tensors(self, target: Tensors) -> dict[str, torch.Tensor]:
        found: dict[str, torch.Tensor] = {}
        for name, tensor, _ in named_tensors(target):
            found[name] = local_tensor(tensor, name)
            if isinstance(tensor, DTensor) or is_expanded(found[name]):
                raise UnsupportedStateError(
                    f"{name!r} is sharded or expanded, so a reader cannot load into it: pass no target, and use stream()"
                )
        return found

    def _report(self, query: pb.WeightsQuery | None = None) -> pb.WeightsRequest:
        version = self._held
        reader = pb.WeightsReader(
            id=self._id, worker=self._worker, version=version and held(*version), query=query
        )
        address = "" if self._server is None else self._server.address
        return pb.WeightsRequest(job_id=self._job_id, name=self.name, address=address, reader=reader)
