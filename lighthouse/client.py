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
from lighthouse.common.addresses import IN_FILE, candidates, parse_address
from lighthouse.common.forks import drop_in_children
from lighthouse.common.messages import Down, Heartbeat, Hello, Process, Progress, Retired, Up
from lighthouse.common.security import HANDSHAKE_DEADLINE_S, Security
from lighthouse.common.timeouts import Timeouts
from lighthouse.common.versions import PROTOCOL
from lighthouse.compat.old_names import client_attribute
from lighthouse.rpc import SESSION, Login, Unproved, open_channel, target_of

logger = logging.getLogger(__name__)
__getattr__ = client_attribute

FIRST_BACKOFF_MS = 20
MAX_BACKOFF_MS = 1_000
STABLE_SESSION_MS = 1_000
"""A session that lasted this long was a good one: after it the backoff starts anew."""
ANSWER_EVERY = 2
"""So many heartbeats to an answer. Five fit into the limit, so that two answers at least may be late before it is over."""
MIN_SILENCE_MS = 1_000
"""A Lighthouse that is silent for less than this may just be busy."""


class _Stream:
    """One gRPC stream, read by a thread of its own and handed to the event loop that made it.

    Not ``grpc.aio``: that shares one poller among all event loops of a process and loses events of the others when
    one of them is closed, and a process may hold several clients and a Lighthouse.
    """

    def __init__(self, target: str, name: str, security: Security) -> None:
        self._loop = asyncio.get_running_loop()
        self._received: asyncio.Queue[bytes | Exception] = asyncio.Queue()
        self._ended = asyncio.Event()
        self._to_send: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._channel = open_channel(target, security)
        self._security = security
        self._reader = threading.Thread(target=self._read_all, name=name, daemon=True)
        self._reader.start()

    def send(self, data: bytes) -> None:
        """Send a message, or lose it with the stream."""
        self._to_send.put(data)

    async def receive(self) -> bytes:
        """The next message. Raises the error that ended the stream."""
        item = await self._received.get()
        if isinstance(item, Exception):
            raise item
        return item

    async def close(self) -> None:
        """End the stream and its thread."""
        self._to_send.put(None)
        self._channel.close()  # It cancels whichever call is under way.
        try:
            await self._ended.wait()
        finally:
            # If this wait is cancelled, the loop is about to close, and the thread still posts to it.
            self._reader.join(HANDSHAKE_DEADLINE_S)

    def _read_all(self) -> None:
        try:
            login = Login(self._channel, self._security, HANDSHAKE_DEADLINE_S, protocol=PROTOCOL)
            call = self._channel.stream_stream(SESSION)(
                iter(self._to_send.get, None), metadata=login.metadata
            )
            for data in call:
                login.check(call)
                self._loop.call_soon_threadsafe(self._received.put_nowait, data)
            error: Exception = ConnectionError(call.details() or "the Lighthouse ended the stream")
        except (grpc.RpcError, Unproved, ValueError) as failure:  # The last one: the channel was closed.
            error = failure
        self._loop.call_soon_threadsafe(self._received.put_nowait, error)
        self._loop.call_soon_threadsafe(self._ended.set)


class Dialer:
    """The ports of a client: streams to a Lighthouse, the clock and chance. The simulator brings its own.

    Raises:
        ValueError: bad address.
    """

    now_s = staticmethod(time.monotonic)
    uniform = staticmethod(random.uniform)

    def __init__(self, address: str, security: Security) -> None:
        if not address.startswith(IN_FILE):
            for one in candidates(address):
                target_of(one)
        self._address, self._security = address, security
        self._attempts = itertools.count()
        self.dialled = ""
        """The address of the last stream."""

    def open(self, name: str) -> _Stream:
        """A new stream to the next of the addresses; it takes messages at once. ``name`` is that of its thread.

        Raises:
            OSError: the file with the address cannot be read, or holds none.
        """
        try:
            choices = candidates(self._address)
            self.dialled = target_of(choices[next(self._attempts) % len(choices)])
        except ValueError as error:
            raise OSError(str(error)) from error
        drop_in_children(parse_address(self.dialled)[1])
        return _Stream(self.dialled, name, self._security)


class LighthouseClient:
    """Keeps one stream to the Lighthouse for as long as :meth:`run` runs, and reconnects for ever.

    Everything happens in the event loop of :meth:`run`: the callbacks are called there, and :meth:`send`
    and :meth:`close` must be.

    Args:
        address: in any form of ``candidates``; it is looked up anew for each stream. A bad one raises ValueError.
        job_id: the job; several share one Lighthouse.
        process: who speaks.
        greet: called at each (re)connection; returns the whole state, a Hello and, if one stands, a QuorumRequest.
        on_message: called with each message of the Lighthouse, in order.
        on_connected: called with True when the Lighthouse answered a new stream, with False when it ended.
        progress: called for each heartbeat.
        timeouts: heartbeat interval and limit, until the Lighthouse has said its own.
        security: token and certificate of this process.
        on_limits: called with the Lighthouse's numbers at the beginning of each stream.
        dialer: makes the streams.
    """

    def __init__(
        self,
        address: str,
        *,
        job_id: str,
        process: Process,
        greet: Callable[[], list[Up]],
        on_message: Callable[[Down | wire.Order], None],
        on_connected: Callable[[bool], None],
        progress: Callable[[], Progress],
        timeouts: Timeouts,
        security: Security | None = None,
        on_limits: Callable[[wire.Limits], None] = lambda limits: None,
        dialer: type[Dialer] = Dialer,
    ) -> None:
        self._dialer = dialer(address, security or Security())
        self.address = address
        self.connected = False
        self.last_heard = self._dialer.now_s()
        """Monotonic time of the last message from the Lighthouse; at first, of the creation."""
        self.last_answered = self.last_heard
        """Monotonic time when the newest message was sent that the Lighthouse has answered: until then at least it has
        heard this process (rule M8). The answer itself may have lain in a socket for as long as this process was paused."""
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
        self._security = security or Security()
        self._was_connected = False
        self._session_number = 0
        self._stream: _Stream | None = None
        self._running: asyncio.Task[None] | None = None
        self._closed = False
        self._complained = False

    async def run(self) -> None:
        """Connect, stay connected, reconnect, until :meth:`close`. Exceptions of callbacks come out here.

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
        """Send a message on the current stream. Without one it is dropped: the next greeting says it again."""
        if self._stream is not None:
            self._stream.send(wire.encode_up(self._stamp(message)))

    def send_events(self, events: wire.Events) -> bool:
        """Send events if the Lighthouse has answered the current stream. Returns whether it has."""
        if self.connected and self._stream is not None:
            self._stream.send(wire.encode_up(events))
        return self.connected and self._stream is not None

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
                if isinstance(error, grpc.RpcError | Unproved) and not self._was_connected:
                    sentence = await asyncio.to_thread(refusal, self._dialer.dialled, error, self._security)
                    if sentence:
                        raise LighthouseRefused(sentence) from error
                self._complain(error)
            lasted_ms = (self._dialer.now_s() - started) * 1000
            stable = lasted_ms >= STABLE_SESSION_MS and self.last_heard >= started
            backoff_ms = FIRST_BACKOFF_MS if stable else min(2 * backoff_ms, MAX_BACKOFF_MS)
            # Each of several addresses is to be tried as often as a single one would.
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

    async def _read(self, stream: _Stream) -> None:
        while True:
            async with asyncio.timeout(max(self._timeouts.heartbeat_timeout_ms, MIN_SILENCE_MS) / 1000):
                data = await stream.receive()
            self.last_heard = self._dialer.now_s()
            message = wire.decode_down(data)
            if isinstance(message, wire.Limits):
                self._timeouts = message.timeouts
                self._on_limits(message)
                continue
            if not self.connected:
                self.connected = self._was_connected = True
                self._greeted.set()
                self._complained = False
                # By it the Lighthouse knows that this stream is in use.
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
                        self._closed = True  # The end of this stream is no outage.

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

    def _complain(self, error: Exception) -> None:
        """Say once per outage that the Lighthouse is away; training goes on without it."""
        if not self._complained and not self._closed:
            self._complained = True
            logger.warning("no Lighthouse at %s, trying again: %s", self.address, why(error))
