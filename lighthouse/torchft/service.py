"""The gRPC shell of torchft's ``LighthouseService``. Heartbeat replies are delayed, so that a death breaks a call."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

import grpc

from lighthouse.common import wire
from lighthouse.common.events import EventLog
from lighthouse.core.interface import Effect
from lighthouse.server.guard import TORCHFT_HAS_NO_TOKEN, Context, TokenGuard
from lighthouse.server.job import Job
from lighthouse.server.sequencer import Sequencer
from lighthouse.server.storage import Storage
from lighthouse.torchft.core import TorchftCore
from lighthouse.torchft.interface import (
    JOB_ID,
    Answer,
    Asked,
    Broken,
    HeartbeatReceived,
    Refusal,
    Reply,
    TorchftEvent,
    Withdrawn,
)
from lighthouse.torchft.wire import answer_out, heartbeat_in, question_in

SERVICE = "torchft.LighthouseService"
HEARTBEAT_ANSWER = b""
"""A LighthouseHeartbeatResponse: it has no fields."""
_TOO_LARGE = (
    f"the members' descriptions have more than the {wire.MAX_MESSAGE_BYTES} bytes that a manager can receive: "
    "use fewer ranks, or less data"
)


class TorchftJob(Job):
    """The job of torchft's managers, which also completes their pending calls."""

    def __init__(
        self, core: TorchftCore, storage: Storage, events: EventLog, sequencer: Sequencer | None = None
    ) -> None:
        super().__init__(JOB_ID, core, storage, events, sequencer)
        self._torchft = core
        self._calls: dict[int, asyncio.Future[bytes]] = {}
        self._created: tuple[int, float] = (0, 0.0)
        """The id of the newest quorum, and the Unix time at which it was first sent."""

    def note_torchft(self, event: TorchftEvent, now_ms: int) -> None:
        """Record an event from torchft's managers, and defer the decision to ``settle``."""
        if self._torchft.note(event, now_ms):
            self.unsettled = True

    def open_call(self, ticket: int) -> asyncio.Future[bytes]:
        """Return a future for the reply to the call ``ticket``. It may fail with CallRefused."""
        call = self._calls[ticket] = asyncio.get_running_loop().create_future()
        call.add_done_callback(lambda _: self._calls.pop(ticket, None))
        return call

    def carry_out(self, effects: Sequence[Effect | Reply]) -> None:
        """See Job."""
        super().carry_out(effects)
        for effect in effects:
            if isinstance(effect, Reply):
                self._end_calls(effect)

    def _end_calls(self, reply: Reply) -> None:
        match reply:
            case Answer(tickets, quorum_id, participants):
                if quorum_id != self._created[0]:
                    self._created = (quorum_id, time.time())
                response = answer_out(quorum_id, participants, self._created[1])
                for call in self._open(tickets):
                    if len(response) <= wire.MAX_MESSAGE_BYTES:
                        call.set_result(response)
                    else:
                        call.set_exception(CallRefused(_TOO_LARGE))
            case Refusal(ticket, reason):
                for call in self._open((ticket,)):
                    call.set_exception(CallRefused(reason))

    def _open(self, tickets: tuple[int, ...]) -> list[asyncio.Future[bytes]]:
        calls = (self._calls.get(ticket) for ticket in tickets)
        return [call for call in calls if call is not None and not call.done()]


class CallRefused(RuntimeError):
    """A Quorum call was rejected. The message gives the reason."""


class TorchftService:
    """Handlers of torchft's two methods.

    Args:
        job: opens the job of torchft's managers at the first call, or ends the call.
        handle: gives an event to that job.
        hold_ms: how long to delay a heartbeat's reply. Meanwhile gRPC reports a broken connection immediately;
            torchft's managers send the next one 0.1 s after the answer.
        stopping: done when the Lighthouse ends.
    """

    def __init__(
        self,
        job: Callable[[Context], Awaitable[TorchftJob]],
        handle: Callable[[TorchftJob, TorchftEvent], None],
        hold_ms: int,
        stopping: asyncio.Future[None],
    ) -> None:
        self._job = job
        self._handle = handle
        self._hold_s = hold_ms / 1000
        self._stopping = stopping
        self._numbers = itertools.count(1)

    def handlers(self, guard: TokenGuard) -> grpc.GenericRpcHandler:
        """Return the handlers to add to the gRPC server."""
        methods = {
            "Quorum": grpc.unary_unary_rpc_method_handler(guard.protect(self.quorum, TORCHFT_HAS_NO_TOKEN)),
            "Heartbeat": grpc.unary_unary_rpc_method_handler(
                guard.protect(self.heartbeat, TORCHFT_HAS_NO_TOKEN)
            ),
        }
        return grpc.method_handlers_generic_handler(SERVICE, methods)

    async def quorum(self, data: bytes, context: Context) -> bytes:
        """Reply with the quorum for the caller's next step, once it has formed."""
        try:
            participant = question_in(data)
        except wire.WireError as error:
            return await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        job = await self._job(context)
        ticket = next(self._numbers)
        call = job.open_call(ticket)
        try:
            self._handle(job, Asked(ticket, participant))
            await asyncio.wait({call, self._stopping}, return_when=asyncio.FIRST_COMPLETED)
            if not call.done():
                return await context.abort(grpc.StatusCode.UNAVAILABLE, "the Lighthouse is shutting down")
            return call.result()
        except CallRefused as error:
            return await context.abort(grpc.StatusCode.FAILED_PRECONDITION, str(error))
        finally:
            if not call.done():  # The call's deadline expired, or its connection broke.
                call.cancel()
                self._handle(job, Withdrawn(ticket))

    async def heartbeat(self, data: bytes, context: Context) -> bytes:
        """Reply to a heartbeat after ``hold_ms``."""
        try:
            replica_id = heartbeat_in(data)
        except wire.WireError as error:
            return await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        job = await self._job(context)
        number = next(self._numbers)
        self._handle(job, HeartbeatReceived(replica_id, number))
        if not _has_deadline(context):  # A caller that sets a deadline expects an immediate reply.
            try:
                await asyncio.wait({self._stopping}, timeout=self._hold_s)
            except asyncio.CancelledError:
                self._handle(job, Broken(replica_id, number))
                raise
        return HEARTBEAT_ANSWER


def _has_deadline(context: Context) -> bool:
    call: Any = context  # time_remaining is annotated as a float, and None without a deadline
    return call.time_remaining() is not None
