"""The Lighthouse daemon: gRPC around the quorum cores of the jobs.

Each group keeps one stream open (``_session``). Its messages become events, which ``_handle`` passes to the job's core
through the ``Sequencer``. Shortly afterwards ``_settle`` lets the core decide, and the ``Job`` carries out the effects.
``_tick_forever`` does the same for the deadlines that pass without an event.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
import time
import uuid
import zlib
from collections import deque
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Any

import grpc
import grpc.aio

from lighthouse.common import wire
from lighthouse.common.addresses import is_name, join_address, parse_address, route_to
from lighthouse.common.deadlines import HANDSHAKE_S, STORE_S
from lighthouse.common.event_schema import StoreState
from lighthouse.common.events import EventLog
from lighthouse.common.io_queue import IoQueue
from lighthouse.common.messages import (
    Fault,
    Heartbeat,
    Hello,
    LinkTested,
    Prepared,
    Probed,
    Process,
    QuorumRequest,
    Retired,
)
from lighthouse.common.security import Security
from lighthouse.common.unauthenticated import descriptor_limit
from lighthouse.common.versions import OLDEST_PROTOCOL, trainer_too_old
from lighthouse.core.clock import RunningClock, tick_and_gap_ms
from lighthouse.core.interface import (
    Connected,
    CoreConfig,
    Disconnected,
    Event,
    ExitSeen,
    JobView,
    Ponged,
    Received,
    Record,
    Resumed,
)
from lighthouse.core.quorum_core import QuorumCore
from lighthouse.history.report import report_of
from lighthouse.pb import lighthouse_pb2 as pb
from lighthouse.rpc import DIRECT_ADDRESS, SERVER_OPTIONS, SERVICE, server_credentials
from lighthouse.server.barrier_servicer import BarrierServicer
from lighthouse.server.guard import Context, TokenGuard
from lighthouse.server.health import Health
from lighthouse.server.histories import fold_forever
from lighthouse.server.job import Job, Session
from lighthouse.server.orders import follow_save, give_order
from lighthouse.server.sequencer import Operation, Sequencer, call_here, call_on
from lighthouse.server.shared_storage import SharedStorage
from lighthouse.server.status import job_status, silent_groups, suspect_statuses
from lighthouse.server.storage import MemoryStorage, Storage, StorageError
from lighthouse.server.traces import Traces
from lighthouse.server.weights import WeightsService
from lighthouse.torchft.core import TorchftCore
from lighthouse.torchft.interface import JOB_ID as TORCHFT_JOB
from lighthouse.torchft.interface import TorchftEvent, core_config
from lighthouse.torchft.service import SERVICE as TORCHFT_SERVICE
from lighthouse.torchft.service import TorchftJob, TorchftService

logger = logging.getLogger(__name__)

FIRST_GROUP_MS = 30_000
"""The wait for a group, in an elected Lighthouse that has none."""
DEFAULT_TICK_MS = 100
OWNER_CHECK_EVERY_MS = 1_000
"""The maximum interval between checks that no other Lighthouse has taken over the store."""
RESERVED_DESCRIPTORS = 64
MAX_HELD_BATCHES = 64
"""The events of a process are held back until it is admitted, because it may belong to another run."""
OPENING_DEADLINE_S = HANDSHAKE_S
DRAIN_DEADLINE_S = 1.0
"""The wait for the last messages of a stream that ends."""
STOP_GRACE_S = 0.5
"""The wait for open calls when the Lighthouse stops."""
SETTLE_PAUSE = 2
"""The pause between a job's decisions, as a multiple of the last decision's CPU time (0.5 ms with 128 members).

When thousands of groups connect, deciding after each one would leave no time to read the others.
"""

NOT_OURS = (
    f"job_id {TORCHFT_JOB!r} is reserved for torchft's managers, which cannot train with ours: set another job_id "
    "(TORCHFT_PLUS_JOB_ID)"
)


class BindError(RuntimeError):
    """The Lighthouse cannot listen on the requested address."""


class LighthouseDaemon:
    """Serves until :meth:`stop` is called, in the event loop that runs :meth:`serve`.

    Args:
        config: settings of the quorum cores.
        storage: where (epoch, last quorum) are kept; closed by the caller.
        events: the event log; closed by the caller.
        tick_ms: the maximum interval between timeout checks.
        security: the credentials that callers need; by default none.
    """

    def __init__(
        self,
        config: CoreConfig,
        storage: Storage,
        events: EventLog,
        tick_ms: int = DEFAULT_TICK_MS,
        security: Security | None = None,
        insecure: bool = False,
    ) -> None:
        # The "host:port" under which others can reach it, once it listens.
        self.address = ""
        # The dashboard's port, reported in the status; 0 if there is no dashboard.
        self.http_port = 0
        # Whether it is elected, and no group has used it for a while. It then leaves the store alone, so it would
        # not notice a successor. ``_tick_forever`` sets this, and ``_note_use`` clears it.
        self.is_idle = False
        self._used_ms = 0
        self._config = config
        self._storage = storage
        self._events = events
        self._security = security or Security()
        # Whether callers need no token.
        self._insecure = insecure or not self._security.token
        # The open jobs. A job is added once its epoch is claimed in the store, and is never removed.
        self._jobs: dict[str, Job] = {}
        self._weights = WeightsService(self._now_ms)
        self._barrier_servicer = BarrierServicer(
            config.timeouts, self._now_ms, self._view, self._await_election, self._handle_if_open
        )
        heartbeat_ms = config.timeouts.heartbeat_timeout_ms
        self._tick_ms, gap_ms = tick_and_gap_ms(heartbeat_ms, tick_ms)
        self._clock = RunningClock(gap_ms)
        # Whether any reading of the clock has found a pause since the current batch began.
        self._was_paused = False
        # The cores' time, which only ``_begin_batch`` advances, so it is the same for all operations of a batch.
        # Like a pause of this process, a wait for the store advances it by at most one gap.
        self._core_ms = 0
        # The running time at which the current batch of operations began.
        self._batch_ms = 0
        # The jobs whose owner has been checked in this batch.
        self._checked: set[Job] = set()
        # When the members were last sent a sign of life during a wait for the store.
        self._kept_alive_ms = 0
        # Whether it shares its store with standbys, one of which may take over.
        self._is_elected = isinstance(storage, SharedStorage)
        self._store_thread = IoQueue("store")
        self._sequencer = Sequencer(self._start_store_call, self._begin_batch, self.stop)
        self._instance = uuid.uuid4().hex
        holder = storage.candidate_name if isinstance(storage, SharedStorage) else ""
        self._health = Health((SERVICE, TORCHFT_SERVICE), holder)
        self._traces = Traces()
        self._loop = asyncio.get_running_loop()
        # Ends the sleep of ``_tick_forever`` if a core gets a deadline before ``_wake_at_ms``.
        self._wake = asyncio.Event()
        self._wake_at_ms = 0
        self._stopping: asyncio.Future[None] = self._loop.create_future()
        hold_ms = 2 * config.timeouts.heartbeat_interval_ms
        self._torchft = TorchftService(self._torchft_job, self._handle_torchft, hold_ms, self._stopping)

    async def start(self, bind: str, *, neighbor: str = "") -> grpc.aio.Server:
        """Listen on ``bind`` ("host:port", port 0 chooses one). See ``reachable_host`` for ``neighbor``.

        Raises:
            ValueError: ``bind`` is invalid.
            BindError: the address cannot be bound.
        """
        host, port = parse_address(bind)
        security = self._security
        server = self._build_server()
        await self._health.set_serving(is_serving=True)
        try:
            if security.tls is None:
                port = server.add_insecure_port(join_address(host, port))
            else:
                port = server.add_secure_port(join_address(host, port), server_credentials(security.tls))
        except RuntimeError as error:
            raise BindError(
                f"cannot listen on {bind}: {error}; is another Lighthouse using this port?"
            ) from error
        await server.start()
        self.address = join_address(reachable_host(host, neighbor), port)
        self._events.emit("listening", address=self.address)
        place = join_address(host, port)
        logger.info("listening on %s, reachable at http://%s (%s)", place, self.address, security.describe())
        if self._insecure and security.tls is None:
            logger.warning(
                "this Lighthouse is insecure: anyone who can reach %s can take over its runs", place
            )
        return server

    def _build_server(self) -> grpc.aio.Server:
        """Return a gRPC server with all handlers, which does not listen yet."""
        guard = TokenGuard(self._security, insecure=self._insecure)
        # Reserve file descriptors for the store and the logs.
        max_connections = max(8, descriptor_limit() - RESERVED_DESCRIPTORS)
        options = [*SERVER_OPTIONS, ("grpc.max_allowed_incoming_connections", max_connections)]
        if not self._insecure:
            options.append(("grpc.max_connection_idle_ms", round(1000 * OPENING_DEADLINE_S)))
        server = grpc.aio.server(options=options)
        handlers = {
            "Challenge": grpc.unary_unary_rpc_method_handler(partial(self._challenge, guard)),
            "Session": grpc.stream_stream_rpc_method_handler(guard.protect(self._session)),
            "Status": grpc.unary_unary_rpc_method_handler(guard.protect(self._status)),
            "ReportExit": grpc.unary_unary_rpc_method_handler(guard.protect(self._report_exit)),
            "Act": grpc.unary_unary_rpc_method_handler(guard.protect(self._act)),
            "Tell": grpc.unary_unary_rpc_method_handler(guard.protect(self._tell)),
            "Report": grpc.unary_unary_rpc_method_handler(guard.protect(self._report)),
            "Board": grpc.stream_stream_rpc_method_handler(guard.protect(self._barrier_servicer.call)),
            "Weights": grpc.unary_unary_rpc_method_handler(
                guard.protect(self._weights.call, for_readers=partial(self._weights.call, read_only=True))
            ),
        }
        own = grpc.method_handlers_generic_handler(SERVICE, handlers)
        server.add_generic_rpc_handlers((own, self._torchft.handlers(guard)))
        self._health.add_to(server)
        return server

    async def serve(self, server: grpc.aio.Server) -> None:
        """Serve until :meth:`stop` is called. Raises Superseded or StorageError if the store is taken over or fails."""
        ticker = asyncio.create_task(self._tick_forever())
        folder = asyncio.create_task(
            fold_forever(lambda: {name: job.history for name, job in self._jobs.items()}, self._traces)
        )
        try:
            await asyncio.wait({ticker, self._stopping}, return_when=asyncio.FIRST_COMPLETED)
            if ticker.done():
                ticker.result()
            self._stopping.result()
        finally:
            ticker.cancel()
            folder.cancel()
            self.stop()
            self._stopping.exception()  # Retrieved, so that asyncio does not log a second error.
            await server.stop(STOP_GRACE_S)

    def stop(self, error: Exception | None = None) -> None:
        """End :meth:`serve`, which raises ``error`` if there is one; members keep training (P7)."""
        self._sequencer.close()
        if self._stopping.done():
            return
        if error is None:
            self._stopping.set_result(None)
        else:
            self._stopping.set_exception(error)

    # --- sessions -------------------------------------------------------------------------------------------

    async def _challenge(self, guard: TokenGuard, request: bytes, context: Context) -> bytes:
        if self._health.is_standby(context):
            await context.send_initial_metadata(((DIRECT_ADDRESS, self.address),))
        return await guard.challenge(request, context)

    async def _session(self, _requests: object, context: Context) -> None:
        """Handle one group's stream: check its opening message, and then run the session."""
        opening = await self._read_opening(context)
        if opening.job_id == TORCHFT_JOB:
            logger.warning("%s was rejected: %s", opening.process, NOT_OURS)
            await context.write(wire.encode_down(Retired(NOT_OURS)))
            return
        if opening.hello.protocol < OLDEST_PROTOCOL:
            reason = trainer_too_old(opening.hello.protocol)
            logger.warning("%s was rejected: %s", opening.process, reason)
            await context.write(wire.encode_down(Retired(reason, refused=True)))
            return
        job = await self._job_or_abort(opening.job_id, context)
        if reason := _version_conflict(job, opening):
            job.log("decided", f"{opening.process} was rejected: {reason}", {})
            await context.write(wire.encode_down(Retired(reason, refused=True)))
            return
        key = (opening.process, opening.session)
        if key in job.sessions:
            await context.abort(
                grpc.StatusCode.INVALID_ARGUMENT, f"session {opening.session} is open already"
            )
        timeouts = self._config.timeouts.for_trainer(opening.hello.timeout_ms)
        limits = wire.Limits(timeouts, self._config.min_replicas)
        session = Session(*key, wire.encode_down(limits), opening.hello.protocol)
        await self._run_session(job, session, opening.hello, context)

    async def _read_opening(self, context: Context) -> wire.Open:
        try:
            async with asyncio.timeout(OPENING_DEADLINE_S):
                data = await context.read()
            opening = wire.decode_up(data) if isinstance(data, bytes) else None
        except TimeoutError:
            return await context.abort(
                grpc.StatusCode.DEADLINE_EXCEEDED, "the opening message did not arrive in time"
            )
        except wire.WireError as error:
            logger.warning("a stream was refused: %s", error)
            return await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        if not isinstance(opening, wire.Open):
            text = "the first message of a stream must be `open`"
            return await context.abort(grpc.StatusCode.INVALID_ARGUMENT, text)
        return opening

    async def _run_session(self, job: Job, session: Session, hello: Hello, context: Context) -> None:
        """Pass messages both ways until either side ends the stream. The core learns of its start and its end."""
        key = (session.process, session.number)
        job.sessions[key] = session
        session.send_limits()
        reader = asyncio.create_task(self._read(job, session, context))
        writer = asyncio.create_task(self._write(session, context))
        for task in (reader, writer):
            # A broken stream may cancel this call too, while it awaits the tasks.
            task.add_done_callback(_retrieve_exception)
        try:
            self._note_use()
            self._handle(job, Connected(*key, hello))
            self._sequencer.add(partial(job.answer, session))
            await asyncio.wait({reader, writer, self._stopping}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            reader.cancel()
            del job.sessions[key]
            self._handle(job, Disconnected(*key))
            # A write that is under way has to end before the status can be sent.
            session.end("the stream has ended")
            await asyncio.wait({writer}, timeout=DRAIN_DEADLINE_S)
            writer.cancel()
            results = await asyncio.gather(reader, writer, return_exceptions=True)
        context.set_details(session.end_reason)
        for result in results:
            if isinstance(result, wire.WireError):
                logger.warning("[%s] %s sent a bad message: %s", job.job_id, session.process, result)
                await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(result))

    async def _read(self, job: Job, session: Session, context: Context) -> None:
        """Turn the stream's messages into events until it ends."""
        process = session.process
        number = session.number
        held: deque[wire.Events] = deque(maxlen=MAX_HELD_BATCHES)
        while isinstance(data := await context.read(), bytes):
            match wire.decode_up(data):
                case Heartbeat() as heartbeat:
                    self._handle(job, Received(process, number, heartbeat))
                    if not heartbeat.quiet:
                        self._sequencer.add(partial(job.answer, session))
                case (QuorumRequest() | Fault() | Probed() | Prepared() | LinkTested()) as message:
                    self._handle(job, Received(process, number, message))
                case wire.Pong():
                    self._handle(job, Ponged(process, number))
                case wire.Events() as events:
                    held.append(events)
                case wire.Open():
                    raise wire.WireError("`open` was sent twice on one stream")
            while held and not _is_outsider(job, process):
                job.history.received(process, held.popleft())

    async def _write(self, session: Session, context: Context) -> None:
        while (data := await session.next()) is not None:
            await context.write(data)

    # --- from an event to a decision ------------------------------------------------------------------------

    def _handle(self, job: Job, event: Event) -> None:
        """Pass an event to a job's core. The decision is deferred, so that events that arrive together are batched."""
        self._sequencer.add(partial(self._note_and_schedule, job, partial(job.note, event)))

    def _handle_if_open(self, job_id: str, event: Event) -> None:
        if (job := self._jobs.get(job_id)) is not None:
            self._handle(job, event)

    def _handle_torchft(self, job: TorchftJob, event: TorchftEvent) -> None:
        self._note_use()
        self._sequencer.add(partial(self._note_and_schedule, job, partial(job.note_torchft, event)))

    def _note_and_schedule(self, job: Job, note: Callable[[int], None]) -> None:
        """Record an event, and schedule ``_settle`` if the core has to decide and none is scheduled yet."""
        is_scheduled = job.unsettled
        note(self._core_ms)
        if job.unsettled and not is_scheduled:
            pause_s = job.settled_s + SETTLE_PAUSE * job.settle_cpu_s - self._loop.time()
            self._loop.call_later(max(0.0, pause_s), self._sequencer.add_last, partial(self._settle, job))

    def _settle(self, job: Job) -> None:
        """Run a job's deferred decisions."""
        before_s = self._cpu_s()
        job.settle(self._core_ms)
        job.settle_cpu_s = self._cpu_s() - before_s
        job.settled_s = self._loop.time()
        deadline_ms = job.core.deadline_ms()
        if deadline_ms is not None and deadline_ms < self._wake_at_ms:
            self._wake.set()

    # --- opening a job --------------------------------------------------------------------------------------

    async def _job_or_abort(self, job_id: str, context: Context) -> Job:
        if job_id not in self._jobs:
            await self._run_or_abort(partial(self._open_job, job_id), context)
        return self._jobs[job_id]

    async def _torchft_job(self, context: Context) -> TorchftJob:
        job = await self._job_or_abort(TORCHFT_JOB, context)
        assert isinstance(job, TorchftJob)
        return job

    async def _run_or_abort(self, operation: Operation, context: Context) -> None:
        self._sequencer.add(operation)
        await self._await_all_done()
        if self._stopping.done():
            reason = self._stopping.exception() or "the Lighthouse is shutting down"
            await context.abort(grpc.StatusCode.UNAVAILABLE, str(reason))

    def _open_job(self, job_id: str, only_stored: bool = False) -> None:
        """Load a job and claim its epoch, unless it is open. Run this as an operation of the sequencer.

        With ``only_stored``, a job that the store does not have is not created.
        """
        record: Record | None = None

        def load() -> None:
            nonlocal record
            record = self._storage.load(job_id)

        def claim() -> None:
            if record is not None or not only_stored:
                job = self._make_job(job_id, record, time.time())
                job.start(record, partial(end_claim, job))

        def end_claim(job: Job, has_succeeded: bool) -> None:
            if has_succeeded:
                self._add_job(job)
            else:  # Another Lighthouse has written since the load (rule L1).
                self._open_job(job_id, only_stored)

        if job_id not in self._jobs:
            self._sequencer.use_store(load)
            self._sequencer.then(claim)

    def _make_job(self, job_id: str, record: Record | None, unix_s: float) -> Job:
        if job_id == TORCHFT_JOB:
            core = QuorumCore(core_config(self._config), record, unix_s, self._core_ms)
            return TorchftJob(TorchftCore(core), self._storage, self._events, self._sequencer)
        return Job(
            job_id,
            QuorumCore(self._config, record, unix_s, self._core_ms),
            self._storage,
            self._events,
            self._sequencer,
        )

    def _add_job(self, job: Job) -> None:
        self._jobs[job.job_id] = job
        logger.info("[%s] job opened", job.job_id)

    # --- time -----------------------------------------------------------------------------------------------

    async def _tick_forever(self) -> None:
        """Let the cores act on their deadlines, and check regularly that this Lighthouse still owns the store."""
        # A superseded Lighthouse has to stop answering within the margin of rule L5.
        margin_ms = self._config.certainly_gone_ms - self._config.timeouts.outage_limit_ms
        checked_ms = 0
        every_ms = min(OWNER_CHECK_EVERY_MS, margin_ms // 2)
        while True:
            now_ms = self._now_ms()
            if any(job.sessions for job in self._jobs.values()):
                self._note_use()
            self.is_idle = self._is_elected and now_ms - self._used_ms >= FIRST_GROUP_MS
            is_check_due = not self.is_idle and now_ms - checked_ms >= every_ms
            if is_check_due:
                checked_ms = now_ms
            for job in list(self._jobs.values()):
                if is_check_due:
                    self._sequencer.add(partial(self._check_owner, job))
                self._sequencer.add_last(lambda job=job: job.tick(self._core_ms))
            await self._watch_store(self._all_done())
            await self._sleep_until_next_tick()

    async def _sleep_until_next_tick(self) -> None:
        """Sleep for one tick, or until the earliest deadline of a core."""
        self._wake.clear()
        wait_ms = self._tick_ms
        for job in self._jobs.values():
            deadline_ms = job.core.deadline_ms()
            if deadline_ms is not None:
                wait_ms = min(wait_ms, max(1, deadline_ms - self._core_ms))
        self._wake_at_ms = self._core_ms + wait_ms
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(wait_ms / 1000):
                await self._wake.wait()

    def _begin_batch(self) -> list[Operation]:
        """Advance the cores' time, and return the operations that must precede the batch.

        After a pause or a slow call, another Lighthouse may have taken over the store.
        """
        now_ms = self._now_ms()
        gap_ms = self._clock.max_gap_ms
        passed_ms = now_ms - self._batch_ms
        self._batch_ms = now_ms
        self._core_ms += min(passed_ms, gap_ms)
        # Members leave an elected Lighthouse that is silent for this long. It answers only every second heartbeat.
        timeouts = self._config.timeouts
        silence_ms = max(gap_ms, timeouts.heartbeat_timeout_ms - 2 * timeouts.heartbeat_interval_ms)
        resumes = self._was_paused or (self._is_elected and passed_ms > silence_ms)
        self._was_paused = False
        self._checked.clear()
        operations: list[Operation] = []
        if resumes or passed_ms > gap_ms:
            for job in self._jobs.values():
                operations.append(partial(self._check_owner, job))
                if resumes:
                    operations.append(partial(job.handle, Resumed(), self._core_ms))
        return operations

    def _now_ms(self) -> int:
        now_ms, paused = self._clock.read(self._loop.time() * 1000)
        self._was_paused |= paused
        return now_ms

    def _cpu_s(self) -> float:
        return time.thread_time()

    # --- the store ------------------------------------------------------------------------------------------

    def _start_store_call(self, call: Operation) -> asyncio.Future[None] | None:
        """See ``StartCall``."""
        return call_here(call) if type(self._storage) is MemoryStorage else call_on(self._store_thread, call)

    def _check_owner(self, job: Job) -> None:
        if job not in self._checked:
            self._checked.add(job)
            self._sequencer.use_store(job.check_owner)

    def _note_use(self) -> None:
        """Leave the idle state. Call this before answering a group.

        An idle Lighthouse may have been replaced without noticing (rule L5).
        """
        self._used_ms = self._now_ms()
        if self.is_idle:
            self.is_idle = False
            for job in list(self._jobs.values()):
                self._sequencer.add(partial(self._check_owner, job))

    def _all_done(self) -> asyncio.Future[None]:
        """Return a future that is done when all operations so far are. It must not be cancelled."""
        reached: asyncio.Future[None] = self._loop.create_future()
        self._sequencer.add_last(partial(reached.set_result, None))
        return reached

    async def _await_all_done(self) -> None:
        """Wait until all operations so far are done, or this Lighthouse stops."""
        reached = self._all_done()
        if not reached.done():
            await asyncio.wait({reached, self._stopping}, return_when=asyncio.FIRST_COMPLETED)

    async def _await_election(self) -> None:
        """Wait until this Lighthouse may act. Raises ValueError if it stops meanwhile.

        An elected Lighthouse that cannot reach its store may have a successor, so it must not act until it can.
        """
        was_idle = self.is_idle
        self._note_use()
        may_have_successor = was_idle or (self._is_elected and self._is_stalled(self._now_ms()))
        if may_have_successor:
            await self._await_all_done()
            if self._stopping.done():
                raise ValueError("the Lighthouse is shutting down")

    def _is_stalled(self, now_ms: int) -> bool:
        """Return True if a call of the store has held up the current batch for longer than a pause."""
        return self._sequencer.is_waiting and now_ms - self._batch_ms > self._clock.max_gap_ms

    async def _watch_store(self, reached: asyncio.Future[None]) -> None:
        """Keep the members connected until ``reached``, unless they should look for a successor."""
        is_reported = False
        while not (reached.done() or self._stopping.done()):
            await asyncio.wait({reached}, timeout=self._tick_ms / 1000)
            now_ms = self._now_ms()
            if not (reached.done() or self._is_elected):
                self._keep_streams_alive(now_ms)
            if self._is_stalled(now_ms) and not is_reported:
                is_reported = True
                logger.warning("waiting for the store: training continues, but no new quorum can form")
                self._events.emit("store", state=StoreState.SILENT)
                await self._health.set_serving(is_serving=not self._is_elected)
            if now_ms - self._batch_ms > round(1000 * STORE_S):
                raise StorageError(f"the store has not answered for {STORE_S:g} s")
        if is_reported and reached.done():
            logger.info("the store answers again")
            self._events.emit("store", state=StoreState.ANSWERS)
            await self._health.set_serving(is_serving=True)

    def _keep_streams_alive(self, now_ms: int) -> None:
        if now_ms - self._kept_alive_ms >= self._config.timeouts.heartbeat_interval_ms:
            self._kept_alive_ms = now_ms
            for job in self._jobs.values():
                for session in job.sessions.values():
                    session.send_limits()

    # --- calls of launchers and tools -----------------------------------------------------------------------

    async def _report_exit(self, data: bytes, context: Context) -> bytes:
        """Handle a report that a process has exited, after which no round waits for it."""
        request = await self._parse_request(pb.ReportExitRequest, data, context)
        try:
            job_id = wire.job_id_in(request.job_id)
            process = wire.process_in(request.process, any_incarnation=True)
            finish = wire.finish_in(request.finish) if request.HasField("finish") else None
        except wire.WireError as error:
            return await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        self._barrier_servicer.exited(job_id, process)
        self._note_use()
        # No receipt while the store does not answer: the launcher repeats the report, perhaps to a successor.
        await self._run_or_abort(partial(self._open_job, job_id, only_stored=True), context)
        job = self._jobs.get(job_id)
        if job is None:
            return pb.ReportExitReply(known=False).SerializeToString()
        known = job.core.knows(process)
        self._handle(job, ExitSeen(process, finish))
        return pb.ReportExitReply(known=known).SerializeToString()

    async def _tell(self, data: bytes, context: Context) -> bytes:
        """Add the events of a group or a launcher to the history. The reply to a launcher has the open orders."""
        request = await self._parse_request(pb.TellRequest, data, context)
        try:
            job_id = wire.job_id_in(request.job_id)
            events = wire.events_in(request.events)
            repeated = wire.events_in(request.repeated)
            is_group = request.HasField("process")
            process = wire.process_in(request.process, any_incarnation=True) if is_group else None
        except wire.WireError as error:
            return await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        job = await self._job_or_abort(job_id, context)
        if process is not None and _is_outsider(job, process):
            return pb.TellReply().SerializeToString()
        history = job.history
        if process is not None:
            history.received_again(process, repeated)
            history.received(process, events)
            return pb.TellReply().SerializeToString()
        # The caller is the launcher.
        history.received(None, events)
        self._barrier_servicer.groups_ended(job_id, history.ended_groups)
        orders = history.scale_orders.take() if request.takes_orders else ()
        return pb.TellReply(orders=orders).SerializeToString()

    async def _status(self, data: bytes, context: Context) -> bytes:
        request = await self._parse_request(pb.StatusRequest, data, context)
        jobs = [
            job_status(job.job_id, self._view_of(job))
            for job in self._jobs.values()
            if request.job_id in ("", job.job_id)
        ]
        for job in jobs:
            job.readers.extend(self._weights.readers(job.job_id))
            job.suspects.extend(suspect_statuses(self._jobs[job.job_id].history.run.record.absences.suspects))
        reply = pb.StatusReply(jobs=jobs, http_port=self.http_port, instance=self._instance)
        return reply.SerializeToString()

    async def _report(self, data: bytes, context: Context) -> bytes:
        request = await self._parse_request(pb.StatusRequest, data, context)
        try:
            text = json.dumps(self.report(request.job_id))
        except ValueError as error:
            return await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))
        return pb.ReportReply(deflated_json=zlib.compress(text.encode(), 1)).SerializeToString()

    async def _act(self, data: bytes, context: Context) -> bytes:
        request = await self._parse_request(pb.ActRequest, data, context)
        try:
            if request.action == "save":
                await self._await_election()
                job = self._select_job(request.job_id)
                return follow_save(
                    job, wire.name_in(request.order, "order"), self._core_ms
                ).SerializeToString()
            if request.action == "scale":
                message = await self.scale(request.job_id, request.replicas)
            elif request.action == "stacks":
                message = await self._select_job(request.job_id).history.scale_orders.ask_for_stacks()
            else:
                message = await self.act(request.job_id, request.action, request.replica_id)
            return pb.ActReply(sentence=message).SerializeToString()
        except ValueError as error:
            return await context.abort(grpc.StatusCode.INVALID_ARGUMENT, str(error))

    async def _parse_request(self, kind: type[Any], data: bytes, context: Context) -> Any:
        try:
            return kind.FromString(data)
        except wire.DecodeError as error:
            text = f"the request is not a valid {kind.__name__}: {error}"
            return await context.abort(grpc.StatusCode.INVALID_ARGUMENT, text)

    # --- the dashboard's Source -----------------------------------------------------------------------------

    def job_ids(self) -> list[str]:
        """Return the IDs of the open jobs."""
        return list(self._jobs)

    def report(self, job_id: str) -> dict[str, Any]:
        """Return the report of a job. An empty ID selects the only job. Raises ValueError."""
        job = self._select_job(job_id)
        view = self._view_of(job)
        silent = silent_groups(view, self._config.timeouts.heartbeat_timeout_ms)
        readers = self._weights.readers(job.job_id)
        if self._stopping.done():  # A launcher stops its Lighthouse right after it has sent the verdict.
            job.history.fold_all()
        return report_of(job.history.run, job.job_id, time.time(), view.waiting, silent, readers)

    def takes_actions(self) -> bool:
        """Return True, because a live Lighthouse can carry out an operator's actions."""
        return True

    async def act(self, job_id: str, action: str, replica_id: str) -> str:
        """Carry out an operator's action; see ``Source``.

        The launcher also sends "leave", which is a drain for which it starts no successor.
        """
        await self._await_election()
        job = self._select_job(job_id)
        if action == "gone":
            return self._mark_dead(job, replica_id)
        if action == "drain" and is_name(replica_id):
            # The launcher may move the group to spare hosts instead.
            confirmation = await job.history.scale_orders.ask_for_successor(replica_id)
            if confirmation:
                message = f"an operator is draining {replica_id}: {confirmation}"
                job.log("decided", message, {})
                return message
        order = "drain" if action == "leave" else action
        return give_order(job, order, replica_id, self._core_ms, self._config.min_replicas)

    def _mark_dead(self, job: Job, replica_id: str) -> str:
        """Treat the group's current process as if its exit had been reported. Return a confirmation."""
        process = Process(wire.name_in(replica_id, "replica_id"), "")
        if not job.core.knows(process):
            raise ValueError(
                f"{replica_id} is not in the last quorum, so the Lighthouse is not waiting for it"
            )
        message = f"an operator marked {replica_id} as dead"
        job.log("decided", message, {})
        self._handle(job, ExitSeen(process))
        return message

    async def scale(self, job_id: str, replicas: object) -> str:
        """Ask the job's launcher for ``replicas`` groups, and return its confirmation. Raises ValueError."""
        job = self._select_job(job_id)
        least = self._config.min_replicas
        if isinstance(replicas, int) and 0 < replicas < least:
            raise ValueError(f"fewer than min_replicas ({least}) groups cannot train: stop the run instead")
        message = await job.history.scale_orders.give(replicas)
        job.log("decided", f"an operator asked for {replicas} groups; {message}", {})
        return message

    def _select_job(self, job_id: str) -> Job:
        """Return the job with this ID, or the only one if the ID is empty. Raises ValueError."""
        jobs = [job for job in self._jobs.values() if job_id in ("", job.job_id)]
        if len(jobs) == 1:
            return jobs[0]
        count = len(jobs) or "no"
        noun = "such job" if job_id else "jobs"
        advice = "no group has connected yet"
        if self._jobs:
            advice = f"select one of {', '.join(self._jobs)} with --job-id"
        raise ValueError(f"the Lighthouse knows {count} {noun}: {advice}")

    def _view(self, job_id: str) -> JobView | None:
        return self._view_of(self._jobs[job_id]) if job_id in self._jobs else None

    def _view_of(self, job: Job) -> JobView:
        view = job.core.view(self._core_ms)
        return replace(view, waiting="for its store") if self._is_stalled(self._now_ms()) else view


def _version_conflict(job: Job, opening: wire.Open) -> str | None:
    if not isinstance(job.core, QuorumCore):
        return None
    return job.core.version_conflict(opening.process, opening.hello)


def _is_outsider(job: Job, process: Process) -> bool:
    return isinstance(job.core, QuorumCore) and job.core.is_outsider(process)


def _retrieve_exception(task: asyncio.Task[None]) -> None:
    """Retrieve a task's exception, so that asyncio does not log it as never retrieved."""
    if not task.cancelled():
        task.exception()


def reachable_host(host: str, neighbor: str = "") -> str:
    """Return ``host``, or for a wildcard the address of the interface that leads to ``neighbor``.

    Without a neighbor that is the default route's interface. If there is no route, the result is loopback.
    """
    if host not in ("0.0.0.0", "::"):
        return host
    try:
        return route_to(neighbor or "192.0.2.1", 9)  # This is TEST-NET, which has the default route.
    except OSError:
        return "127.0.0.1"
