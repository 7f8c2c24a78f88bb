"""A member's stream to the Lighthouse."""

from __future__ import annotations

import asyncio
import itertools
import logging
import queue
import random
import threading
import time
from collections import deque
from collections.abc import Callable
from dataclasses import replace

import grpc

from lighthouse.calls import LighthouseRefused, refusal, why
from lighthouse.common import wire
from lighthouse.common.addresses import IN_FILE, candidates, is_address, parse_address
from lighthouse.common.forks import drop_in_children
from lighthouse.common.io_queue import IoQueue
from lighthouse.common.messages import Down, Heartbeat, Hello, Process, Progress, Retired, Up
from lighthouse.common.security import HANDSHAKE_DEADLINE_S, Security
from lighthouse.common.timeouts import Timeouts
from lighthouse.common.versions import PROTOCOL
from lighthouse.rpc import SESSION, Login, ServerNotAuthenticated, channel_opener, target_of

logger = logging.getLogger(__name__)

DIRECT_CALL_S = 0.5
"""The wait for the active Lighthouse at its own address, for a group that has reached a standby."""
_ADDRESS_FILE_S = 0.5
"""The wait for the Lighthouse's address file and the TLS files."""

FIRST_BACKOFF_MS = 20
MAX_BACKOFF_MS = 1_000
STABLE_SESSION_MS = 1_000
"""A session that lasts this long resets the reconnect backoff."""
ANSWER_EVERY = 2
"""Heartbeats per answer. Five heartbeats fit into the timeout, so it covers at least two answers."""
MIN_SILENCE_MS = 1_000
"""A Lighthouse that is silent for less than this may just be busy."""


class _Stream:
    """One gRPC stream, read by its own thread and passed to the event loop that created it.

    Not ``grpc.aio``: that shares one poller among all event loops of a process and loses events of the others when
    one of them is closed, and a process may hold several clients and a Lighthouse.
    """

    def __init__(self, connect: Callable[[str], grpc.Channel], name: str, security: Security) -> None:
        self._loop = asyncio.get_running_loop()
        self._received: asyncio.Queue[bytes | Exception] = asyncio.Queue()
        self._ended = asyncio.Event()
        self._to_send: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._connect = connect
        self._channel: grpc.Channel | None = None
        self._is_closed = False
        self._security = security
        self._reader = threading.Thread(target=self._read_all, name=name, daemon=True)
        self._reader.start()

    def send(self, data: bytes) -> None:
        """Queue a message. It is lost if the stream breaks."""
        self._to_send.put(data)

    async def receive(self) -> bytes:
        """Return the next message, or raise the error that ended the stream."""
        item = await self._received.get()
        if isinstance(item, Exception):
            raise item
        return item

    async def close(self) -> None:
        """End the stream and its thread."""
        self._to_send.put(None)
        self._is_closed = True
        if self._channel is not None:
            self._channel.close()  # Closing cancels any call in progress.
        try:
            await self._ended.wait()
        finally:
            # If this wait is cancelled, the loop is about to close, and the thread still posts to it.
            self._reader.join(HANDSHAKE_DEADLINE_S)

    def _read_all(self) -> None:
        try:
            channel = self._connect("")
            self._use(channel)
            login = Login(channel, self._security, HANDSHAKE_DEADLINE_S, protocol=PROTOCOL)
            if is_address(login.direct_address):
                channel, login = self._bypass_standby(channel, login)
            call = channel.stream_stream(SESSION)(iter(self._to_send.get, None), metadata=login.metadata)
            for data in call:
                login.check(call)
                self._loop.call_soon_threadsafe(self._received.put_nowait, data)
            error: Exception = ConnectionError(call.details() or "the Lighthouse ended the stream")
        except (grpc.RpcError, OSError, ValueError) as failure:
            # A ValueError means that the channel was closed.
            error = failure
        self._loop.call_soon_threadsafe(self._received.put_nowait, error)
        self._loop.call_soon_threadsafe(self._ended.set)

    def _use(self, channel: grpc.Channel) -> None:
        self._channel = channel
        if self._is_closed:
            channel.close()

    def _bypass_standby(self, forwarded: grpc.Channel, login: Login) -> tuple[grpc.Channel, Login]:
        """Connect directly if possible. A broken stream evicts its group, so it should not depend on a standby."""
        direct = self._connect(login.direct_address)
        try:
            direct_login = Login(direct, self._security, DIRECT_CALL_S, protocol=PROTOCOL)
        except (grpc.RpcError, ServerNotAuthenticated):
            direct.close()
            return forwarded, login
        self._use(direct)
        forwarded.close()
        return direct, direct_login


_Route = tuple[list[str], Callable[[str], grpc.Channel]]
"""The targets, and the function that opens a channel to one."""


class Dialer:
    """Provides a client's streams, clock and randomness. The simulator substitutes its own.

    Raises:
        ValueError: If the address is invalid.
    """

    now_s = staticmethod(time.monotonic)
    uniform = staticmethod(random.SystemRandom().uniform)  # The global generator belongs to the script.

    def __init__(self, address: str, security: Security) -> None:
        if not address.startswith(IN_FILE):
            for candidate in candidates(address):
                target_of(candidate)
        self._address = address
        self._security = security
        self._attempts = itertools.count()
        self._reader = IoQueue("address reader")
        self._route: _Route | OSError = OSError("its address file or a TLS file is still being read")
        self.dialled = ""
        """The address of the last stream."""

    def open(self, name: str) -> _Stream:
        """Open a stream to the next address. It accepts messages immediately. ``name`` names its reader thread.

        The stream ends with OSError if the file with the address cannot be read, or holds none.
        """
        return _Stream(self._connect, name, self._security)

    def _connect(self, address: str) -> grpc.Channel:
        """Open a channel to ``address``, or to the next candidate if it is empty.

        Runs on the stream's thread. While storage does not answer, the files' last contents are used.
        """
        if self._security.tls is None and not self._address.startswith(IN_FILE):
            self._find_route()
        elif self._reader.is_idle:
            self._reader.submit(self._find_route)
            self._reader.flush(_ADDRESS_FILE_S)
        if isinstance(route := self._route, OSError):
            raise OSError(str(route))
        targets, open_channel = route
        self.dialled = target_of(address) if address else targets[next(self._attempts) % len(targets)]
        drop_in_children(parse_address(self.dialled)[1])
        return open_channel(self.dialled)

    def _find_route(self) -> None:
        try:
            self._route = [*map(target_of, candidates(self._address))], channel_opener(self._security)
        except (OSError, ValueError) as error:
            self._route = OSError(str(error))


class LighthouseClient:
    """Maintains one stream to the Lighthouse while :meth:`run` is running, and reconnects indefinitely.

    The callbacks run in the event loop of :meth:`run`. Call :meth:`send` and :meth:`close` from that loop.

    Args:
        address: Any form that ``candidates`` accepts; resolved again for each stream. Raises ValueError if
            invalid.
        job_id: The job to join. Several jobs can share a Lighthouse.
        process: This group's name and incarnation.
        greet: Called on each connection. Returns a Hello, and the pending QuorumRequest if there is one.
        on_message: Called with each message from the Lighthouse, in order.
        on_connected: Called with True when the Lighthouse answers a new stream, and with False when the stream
            ends.
        progress: Returns the progress to send with each heartbeat.
        timeouts: The heartbeat interval and timeout to use until the Lighthouse sends its own.
        security: This process's token and certificate. Default: the environment's.
        on_limits: Called with the Lighthouse's settings at the start of each stream.
        dialer: Creates the streams.
    """

    def __init__(
        self,
        address: str,
        *,
        job_id: str,
        process: Process,
        greet: Callable[[], list[Up]],
        on_message: Callable[[Down | wire.Order | wire.SaveOrder], None],
        on_connected: Callable[[bool], None],
        progress: Callable[[], Progress],
        timeouts: Timeouts,
        security: Security | None = None,
        on_limits: Callable[[wire.Limits], None] = lambda limits: None,
        dialer: type[Dialer] = Dialer,
    ) -> None:
        self._security = Security.resolve() if security is None else security
        self._dialer = dialer(address, self._security)
        self.address = address
        self.connected = False
        self.last_heard = self._dialer.now_s()
        """Monotonic time of the last message from the Lighthouse; initially the creation time."""
        self.last_answered = self.last_heard
        """Monotonic send time of the newest message that the Lighthouse has answered (rule M8).

        The answer's arrival time proves nothing, because it may have waited in a socket while this process was
        paused.
        """
        self._unanswered: deque[float] = deque()
        self._job_id = job_id
        self._process = process
        self._greet = greet
        self._on_message = on_message
        self._on_connected = on_connected
        self._progress = progress
        self._timeouts = timeouts
        self._own_timeout_ms = timeouts.timeout_ms
        self._on_limits = on_limits
        self._greeted = asyncio.Event()
        self._was_connected = False
        self._session_number = 0
        self._stream: _Stream | None = None
        self._running: asyncio.Task[None] | None = None
        self._closed = False
        self._warned = False

    async def run(self) -> None:
        """Connect, stay connected, reconnect, until :meth:`close`. Exceptions from callbacks propagate.

        Raises:
            LighthouseRefused: the token, TLS settings or protocol version do not match. Once this process has been
                admitted, a later refusal is only logged, so that training continues (P7).
        """
        self._running = asyncio.create_task(self._reconnect_forever())
        try:
            await self._running
        except asyncio.CancelledError:
            if not self._closed:
                self._running.cancel()
                raise

    def send(self, message: Up) -> None:
        """Send a message on the current stream. Without one it is dropped: the next greeting repeats the state."""
        if self._stream is not None:
            self._stream.send(wire.encode_up(self._stamp(message)))

    def send_events(self, events: wire.Events) -> bool:
        """Send events if the Lighthouse has answered the current stream and is not ending it. Returns whether it did."""
        if not self.connected or self._stream is None or self._closed:
            return False
        self._stream.send(wire.encode_up(events))
        return True

    async def close(self) -> None:
        """End the stream and :meth:`run`; returns when both have ended."""
        self._closed = True
        if self._running is not None:
            self._running.cancel()
            await asyncio.wait([self._running])

    # --- one connection after the other ---------------------------------------------------------------------

    async def _reconnect_forever(self) -> None:
        backoff_ms = FIRST_BACKOFF_MS
        while not self._closed:
            started = self._dialer.now_s()
            try:
                await self._one_session()
            except (grpc.RpcError, TimeoutError, wire.WireError, OSError) as error:
                if isinstance(error, grpc.RpcError | ServerNotAuthenticated) and not self._was_connected:
                    message = await asyncio.to_thread(refusal, self._dialer.dialled, error, self._security)
                    if message:
                        raise LighthouseRefused(message) from error
                self._warn_unreachable(error)
            lasted_ms = (self._dialer.now_s() - started) * 1000
            stable = lasted_ms >= STABLE_SESSION_MS and self.last_heard >= started
            backoff_ms = FIRST_BACKOFF_MS if stable else min(2 * backoff_ms, MAX_BACKOFF_MS)
            # Retry each of several addresses as often as a single address.
            await asyncio.sleep(
                backoff_ms * self._dialer.uniform(0.5, 1.0) / 1000 / (1 + self.address.count(","))
            )

    async def _one_session(self) -> None:
        self._session_number += 1
        stream = self._dialer.open(f"lighthouse-{self._process.replica_id}")
        # From here on send() goes to this stream: what changes after the greeting was made must not be lost.
        self._stream = stream
        self._unanswered = deque([self._dialer.now_s()])  # `open` is answered, then heartbeats, in order
        self._greeted.clear()
        heartbeater = asyncio.create_task(self._heartbeat())
        try:
            for message in self._greet():
                stream.send(wire.encode_up(self._stamp(message)))
            reader = asyncio.create_task(self._read(stream))
            try:
                await asyncio.wait({reader, heartbeater}, return_when=asyncio.FIRST_COMPLETED)
                for task in (heartbeater, reader):
                    if task.done():
                        task.result()
            finally:
                reader.cancel()
        finally:
            self._stream = None
            heartbeater.cancel()
            await stream.close()
            if self.connected:
                self.connected = False
                self._on_connected(False)

    async def _receive(self, stream: _Stream) -> bytes:
        """Raises TimeoutError if the Lighthouse is silent. After a pause of this process, its messages are merely unread."""
        limit_s = max(self._timeouts.heartbeat_timeout_ms, MIN_SILENCE_MS) / 1000
        wait_s = limit_s
        moment_s = limit_s / 10
        while True:
            due_s = self._dialer.now_s() + wait_s
            try:
                async with asyncio.timeout(wait_s):
                    return await stream.receive()
            except TimeoutError:
                if self._dialer.now_s() < due_s + moment_s:
                    raise
                wait_s = moment_s

    async def _read(self, stream: _Stream) -> None:
        while True:
            data = await self._receive(stream)
            self.last_heard = self._dialer.now_s()
            message = wire.decode_down(data)
            if isinstance(message, wire.Limits):
                self._timeouts = message.timeouts
                self._on_limits(message)
                continue
            if not self.connected:
                self.connected = self._was_connected = True
                self._greeted.set()
                self._warned = False
                # This heartbeat completes the handshake.
                self.send(Heartbeat(self._progress(), quiet=True))
                logger.info("connected to the Lighthouse at %s", self.address)
                self._on_connected(True)
            match message:
                case wire.HeartbeatAnswer():
                    if self._unanswered:
                        self.last_answered = self._unanswered.popleft()
                case wire.Ping():
                    stream.send(wire.encode_up(wire.Pong()))
                case _:
                    self._on_message(message)
                    if isinstance(message, Retired) and message.left:
                        self._closed = True  # The end of this stream is not an outage.

    async def _heartbeat(self) -> None:
        await self._greeted.wait()
        interval_s = self._timeouts.heartbeat_interval_ms / 1000
        for number in itertools.count(1):
            await asyncio.sleep(interval_s)
            quiet = number % ANSWER_EVERY != 0
            if not quiet:
                self._unanswered.append(self._dialer.now_s())
            self.send(Heartbeat(self._progress(), quiet))

    def _stamp(self, message: Up) -> wire.SessionUp:
        if isinstance(message, Hello):
            hello = replace(message, timeout_ms=self._own_timeout_ms)
            return wire.Open(self._job_id, self._process, self._session_number, hello)
        return message

    def _warn_unreachable(self, error: Exception) -> None:
        """Warn once per outage that the Lighthouse is unreachable. Training continues without it."""
        if not self._warned and not self._closed:
            self._warned = True
            logger.warning("no Lighthouse at %s, retrying: %s", self.address, why(error))
