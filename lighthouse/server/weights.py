"""The ``Weights`` call: validates the reports of learners and readers, and lets a reader wait for a version."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from dataclasses import asdict

import grpc

from lighthouse.common import wire
from lighthouse.common.addresses import is_address
from lighthouse.common.messages import Head
from lighthouse.core.weights import REPORT_EVERY_MS, Held, Learner, Reader, Topic, WeightsDirectory, position
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.server.guard import Context

MAX_PARTS = 2
OTHER_GROUPS_MS = 50
"""How long a new version is held back for the other groups' reports, so that they share the download."""
CANNOT_PUBLISH = "the read-only token cannot publish weights: give learners the run's token"


class WeightsService:
    """Serves a ``WeightsDirectory``. ``now_ms`` is the Lighthouse's clock."""

    def __init__(self, now_ms: Callable[[], int]) -> None:
        self._now_ms = now_ms
        self._directory = WeightsDirectory()
        self._changed = asyncio.Event()

    async def call(self, data: bytes, context: Context, read_only: bool = False) -> bytes:
        """Handle one request. ``read_only`` means that the caller has only the read-only token."""
        now_ms = self._now_ms()
        self._directory.expire(now_ms)
        try:
            request = pb.WeightsRequest.FromString(data)
            topic = (wire.job_id_in(request.job_id), wire.own_name_in(request.name, "name"))
            if (request.address or request.HasField("learner")) and not is_address(request.address):
                raise wire.WireError(f"address is {request.address[:60]!r}: give host:port")
            if request.HasField("learner"):
                if read_only:
                    return await context.abort(grpc.StatusCode.UNAUTHENTICATED, CANNOT_PUBLISH)
                if self._directory.note_learner(topic, _learner(request, now_ms), request.leaving):
                    # Wake the waiting readers. Later ones wait on a new event.
                    self._changed.set()
                    self._changed = asyncio.Event()
                return b""
            sent = request.reader
            version = _held(sent.version, now_ms) if sent.HasField("version") else None
            reader = Reader(wire.own_name_in(sent.worker, "reader.worker"), version, now_ms)
            self._directory.note_reader(
                topic, wire.own_name_in(sent.id, "reader.id"), reader, request.leaving
            )
        except (wire.DecodeError, ValueError) as error:
            return await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        if not sent.HasField("query"):
            return b""
        after = position(version) if version is not None else None
        reply = await self._find(topic, request, after)
        return reply.SerializeToString()

    def readers(self, job_id: str) -> list[pb.ReaderStatus]:
        """Return the status of a job's readers."""
        now_ms = self._now_ms()
        self._directory.expire(now_ms)
        found: list[pb.ReaderStatus] = []
        for name, reader in self._directory.readers(job_id):
            status = pb.ReaderStatus(worker=reader.worker, name=name, silent_ms=now_ms - reader.heard_ms)
            if (held := reader.version) is not None:
                newest = self._directory.newest((job_id, name)) or held
                status.head.CopyFrom(pb.Head(**asdict(held.head)))
                status.digest = held.digest
                status.age_ms = now_ms - held.published_ms
                status.steps_behind = max(0, newest.head.step - held.head.step)
            found.append(status)
        return found

    async def _find(self, topic: Topic, request: pb.WeightsRequest, after: Head | None) -> pb.WeightsReply:
        """Wait for a version that follows ``after``, and return where to download it. Empty if none comes in time."""
        query = request.reader.query
        directory = self._directory
        failed = {(failure.address, failure.digest) for failure in query.failed}
        end_ms = self._now_ms() + min(query.wait_ms, REPORT_EVERY_MS)
        while True:
            now_ms = self._now_ms()
            offer = directory.newest(topic, after, query.at_least, failed)
            until_ms = end_ms if offer is None else min(end_ms, offer.published_ms + OTHER_GROUPS_MS)
            if now_ms >= until_ms or (offer is not None and directory.is_everywhere(topic, offer)):
                break
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout((until_ms - now_ms) / 1000):
                    await self._changed.wait()
        if offer is None:
            return pb.WeightsReply()
        learners, readers = directory.assign(topic, request.reader.id, request.address, offer, failed)
        return pb.WeightsReply(
            head=pb.Head(**asdict(offer.head)),
            age_ms=now_ms - offer.published_ms,
            digests=offer.digests,
            first_quorum_id=offer.first_quorum_id,
            learners=[pb.WeightsSource(address=address, digest=digest) for address, digest in learners],
            readers=[] if query.direct else readers,
        )


def _held(held: pb.WeightsHeld, now_ms: int) -> Held:
    head = Head(
        wire.number_in(held.head.step, "head.step"),
        wire.number_in(held.head.quorum_id, "head.quorum_id"),
        held.head.digest and wire.name_in(held.head.digest, "head.digest"),
    )
    published_ms = now_ms - wire.number_in(held.age_ms, "age_ms")
    first_quorum_id = wire.number_in(held.first_quorum_id, "first_quorum_id")
    return Held(head, wire.own_name_in(held.digest, "digest"), published_ms, first_quorum_id)


def _learner(request: pb.WeightsRequest, now_ms: int) -> Learner:
    sent = request.learner
    if not sent.group_rank < sent.group_world_size <= wire.MAX_GROUP_WORLD_SIZE:
        raise wire.WireError(
            f"learner.group_rank is {sent.group_rank} of {sent.group_world_size}: give a rank of the group"
        )
    if len(sent.parts) > MAX_PARTS:
        raise wire.WireError(f"learner.parts has {len(sent.parts)} entries, more than {MAX_PARTS}")
    parts = tuple(_held(part, now_ms) for part in sent.parts)
    name = wire.own_name_in(sent.replica_id, "learner.replica_id")
    return Learner(name, sent.group_rank, sent.group_world_size, request.address, parts, now_ms)
