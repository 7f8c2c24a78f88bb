"""The leaders' mesh: TCP connections between the leaders of a quorum (``topology``), for control blocks and votes.

With 2-4 members an exchange takes 0.1 ms, against 0.6-2.4 ms for a gloo operation of a few bytes. A mesh also
identifies a missing member, and detects a broken connection immediately. It lives as long as its quorum.

Control blocks could also travel in a reduced tensor, but the mesh delivers them exactly, and is the same for every backend.

A failed reduction does not identify the culprit, but a broken connection does, and the leader reports that peer at
once. The kernel watches the connections (``TCP_USER_TIMEOUT``), so a cut link is detected after the heartbeat limit. A
frozen peer's kernel still answers, so only the Lighthouse detects that peer.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import cast

from google.protobuf.message import Message

from lighthouse.common.messages import Process, Quorum
from lighthouse.common.security import Security
from torchft_plus.core.manager.control.alarm import Alarm
from torchft_plus.core.manager.control.frame_connection import FrameConnection, PeerRefused
from torchft_plus.core.manager.control.handshake import FrameServer
from torchft_plus.core.manager.control.system import SYSTEM, System
from torchft_plus.core.manager.protocol.frame_validation import FrameValidator, WireError
from torchft_plus.core.manager.protocol.relay import Deliver, Relay, RelayEffect, Write
from torchft_plus.core.manager.settings import SharedTimeouts
from torchft_plus.pb import peer_pb2 as pb

OnFrame = Callable[[int, int, pb.PeerFrame], None]
OnLost = Callable[[int, int, str], None]


class MeshError(RuntimeError):
    """The mesh of a quorum could not be built.

    ``peer_rank`` is the missing member, if known. ``refused`` means that the token or TLS settings do not match, so a
    retry cannot help.
    """

    def __init__(self, message: str, peer_rank: int | None, refused: bool = False) -> None:
        super().__init__(message)
        self.peer_rank = peer_rank
        self.refused = refused


async def can_reach(address: str, timeout_ms: int, security: Security, system: System = SYSTEM) -> bool:
    """Return whether the leader at ``address`` completes a handshake in time. Its quorum is not affected."""
    connection = FrameConnection(pb.PeerFrame.FromString, lambda *_: None, lambda *_: None)
    try:
        async with asyncio.timeout(timeout_ms / 1000):
            await system.connect(connection, address, security)
    except (OSError, ValueError):
        # A malformed address, or a host name that cannot be encoded, is a ValueError.
        return False
    finally:
        connection.close()
    return True


class PeerService:
    """Accepts connections from other leaders, and keeps them until this leader adopts their quorum.

    Args:
        job_id: Hellos from other jobs are refused.
        timeouts: An unclaimed connection is kept for ``configure_ms``.
        security: The credentials that other leaders must present.
    """

    def __init__(
        self,
        job_id: str,
        timeouts: SharedTimeouts,
        security: Security | None = None,
        system: System = SYSTEM,
    ) -> None:
        self._system = system
        self._timeouts = timeouts
        self._job_id = job_id
        self._security = security or Security()
        self._server: FrameServer | None = None
        # The connections that no mesh has claimed yet, and their hellos, by quorum id and sender. Both have the same
        # keys.
        self._waiting: dict[tuple[int, Process], FrameConnection] = {}
        self._hellos: dict[tuple[int, Process], pb.PeerHello] = {}
        # A future for each ``take`` that is waiting.
        self._arrivals: dict[tuple[int, Process], asyncio.Future[None]] = {}

    async def listen(self, host: str) -> str:
        """Listen on any free port of ``host``; returns the address."""
        self._server = self._system.listen(self._connection, host, self._security)
        return self._server.address

    async def take(self, quorum_id: int, process: Process) -> tuple[FrameConnection, pb.PeerHello]:
        """Wait for ``process`` to connect for ``quorum_id``. The caller must apply a timeout."""
        key = (quorum_id, process)
        if key not in self._waiting:
            self._arrivals[key] = asyncio.get_running_loop().create_future()
            try:
                await self._arrivals[key]
            finally:
                del self._arrivals[key]
        if key not in self._waiting:
            raise ConnectionError("its connection broke right after its hello")
        return self._waiting.pop(key), self._hellos.pop(key)

    def close(self) -> None:
        """Stop listening, and close the unclaimed connections."""
        if self._server is not None:
            self._server.close()
        for connection in self._waiting.values():
            connection.close()
        self._waiting.clear()

    def _connection(self) -> FrameConnection:
        silence_limit_ms = self._timeouts.current.heartbeat_timeout_ms
        return FrameConnection(pb.PeerFrame.FromString, self._hello, self._forget, silence_limit_ms)

    def _hello(self, connection: FrameConnection, message: Message) -> None:
        frame = cast(pb.PeerFrame, message)
        hello = frame.hello
        if frame.WhichOneof("body") != "hello" or hello.job_id != self._job_id:
            connection.close()
            return
        key = (hello.quorum_id, Process(hello.replica_id, hello.incarnation))
        arrival = self._arrivals.get(key)
        asyncio.get_running_loop().call_later(
            self._timeouts.current.configure_ms / 1000, self._expire, connection
        )
        # The caller may have adopted the quorum first, and may send frames before this leader claims the connection.
        connection.keep_early()
        self._waiting[key] = connection
        self._hellos[key] = hello
        if arrival is not None and not arrival.done():
            arrival.set_result(None)

    def _forget(self, connection: FrameConnection, _reason: str = "") -> None:
        for key in [key for key, value in self._waiting.items() if value is connection]:
            del self._waiting[key], self._hellos[key]

    def _expire(self, connection: FrameConnection) -> None:
        if connection in self._waiting.values():
            self._forget(connection)
            connection.close()


class Mesh:
    """This leader's connections to the other leaders of one quorum.

    Args:
        on_frame: Called with ``(quorum_id, replica_rank, frame)`` for each received frame.
        on_lost: Called with ``(quorum_id, replica_rank, reason)`` when a connection breaks.
        silence_limit_ms: See ``FrameConnection``.
        security: The same credentials as for the ``PeerService``.
    """

    def __init__(
        self,
        quorum: Quorum,
        relay: Relay,
        on_frame: OnFrame,
        on_lost: OnLost,
        silence_limit_ms: int | None = None,
        security: Security | None = None,
        system: System = SYSTEM,
    ) -> None:
        self._system = system
        self._silence_limit_ms = silence_limit_ms
        self.quorum = quorum
        self._security = security or Security()
        self.rank = relay.topology.rank
        self._relay = relay
        self._loop = asyncio.get_running_loop()
        # Resolved once the relay has the hellos of all members.
        self._hellos: asyncio.Future[dict[int, pb.PeerHello]] = self._loop.create_future()
        self._alarm = Alarm(lambda: self._carry_out(relay.tick(self._now_ms())))
        self._on_frame = on_frame
        self._on_lost = on_lost
        # The neighbours' connections by replica rank, and the reverse. A connection that has sent an invalid frame is
        # removed from ``_ranks``, so that it is reported only once.
        self._connections: dict[int, FrameConnection] = {}
        self._ranks: dict[FrameConnection, int] = {}
        # For neighbours that connect after the fence. Without it they would blame this leader when it disconnects.
        self._missed_fences: dict[int, pb.PeerFrame] = {}
        # The connection attempts that have not been reported as failed, by rank.
        self._attempts: dict[int, asyncio.Task[pb.PeerHello]] = {}
        # The loop's time at which half of the timeout of ``connect`` has passed.
        self._overdue_s = math.inf
        self._closed = False

    async def connect(
        self, service: PeerService, hello: pb.PeerHello, timeout_ms: int
    ) -> dict[int, pb.PeerHello]:
        """Connect to the neighbours: dial the lower ranks, and accept the higher ones. Return all hellos by rank.

        Raises:
            MeshError: If a member refuses the connection, or does not connect within ``timeout_ms``.
        """
        self._validator = FrameValidator(self._relay.topology, hello)
        end_s = self._loop.time() + timeout_ms / 1000
        self._overdue_s = end_s - timeout_ms / 2000
        hellos = await self._connect_neighbours(service, hello, timeout_ms)
        # In a tree, the hellos of the members beyond the neighbours still have to be relayed (rule M12).
        self._carry_out(self._relay.connected(hellos))
        if not self._hellos.done():
            await asyncio.wait([self._hellos], timeout=end_s - self._loop.time())
        if not self._hellos.done():
            raise MeshError(
                f"a group elsewhere in the tree of leaders did not connect within {timeout_ms} ms", None
            )
        return self._hellos.result()

    def take_unreached(self) -> list[str]:
        """Return the neighbours that ``connect`` has not named, but that failed or are missing after half its timeout.

        Each is returned once. The first fault ends a quorum for all members, so without these the Lighthouse would
        learn of one failed link only, and could not tell which end of it is cut off (rule L8).
        """
        attempts = self._attempts
        self._attempts = {}
        overdue = self._loop.time() >= self._overdue_s
        unreached: list[str] = []
        for rank, task in attempts.items():
            has_outcome = task.done() and not task.cancelled()
            is_unreached = task.exception() is not None if has_outcome else overdue
            if is_unreached:
                unreached.append(self._name(rank))
        return unreached

    def send(self, frame: pb.PeerFrame) -> None:
        """Send a frame to all other leaders."""
        self._carry_out(self._relay.send(frame, self._now_ms()), for_core=True)

    def close(self) -> None:
        """End all connections, after what is queued has been sent."""
        self._closed = True
        self._alarm.cancel()
        for connection in self._connections.values():
            connection.close()

    async def _connect_neighbours(
        self, service: PeerService, hello: pb.PeerHello, timeout_ms: int
    ) -> dict[int, pb.PeerHello]:
        """Return this leader's hello and its neighbours', by rank. Raise MeshError for the first one that fails."""
        hellos = {self.rank: hello}
        tasks: dict[int, asyncio.Task[pb.PeerHello]] = {}
        for rank in self._relay.topology.beyond:
            attempt = self._dial(rank, hello) if rank < self.rank else self._accept(rank, service, hello)
            tasks[rank] = asyncio.create_task(attempt)
        self._attempts = dict(tasks)
        if not tasks:
            return hellos
        try:
            done, pending = await asyncio.wait(
                tasks.values(), timeout=timeout_ms / 1000, return_when=asyncio.FIRST_EXCEPTION
            )
        finally:
            # This must also happen if the control thread closes meanwhile.
            for task in tasks.values():
                task.add_done_callback(_retrieve_exception)
                task.cancel()
        # Errors come first: one ends the wait early, so the tasks that are pending then have not timed out.
        errors = {rank: task.exception() for rank, task in tasks.items() if task in done}
        for rank, error in errors.items():
            if error is not None:
                self._attempts.pop(rank, None)
                refused = isinstance(error, PeerRefused)
                raise MeshError(f"no connection to {self._name(rank)}: {error}", rank, refused)
        for rank, task in tasks.items():
            if task in pending:
                self._attempts.pop(rank, None)
                raise MeshError(
                    f"{self._name(rank)} did not connect within {timeout_ms} ms (3/16 of timeout_ms)", rank
                )
            hellos[rank] = task.result()
        return hellos

    async def _dial(self, rank: int, hello: pb.PeerHello) -> pb.PeerHello:
        """Connect to a neighbour of lower rank, and return its hello."""
        answer: asyncio.Future[pb.PeerHello] = asyncio.get_running_loop().create_future()

        def first(connection: FrameConnection, message: Message) -> None:
            if answer.cancelled():  # The mesh was abandoned while this hello was in flight.
                connection.close()
                return
            self._check_hello(rank, cast(pb.PeerFrame, message), answer)
            connection.on_frame = self._frame

        def lost(connection: FrameConnection, reason: str) -> None:
            if not answer.done():
                answer.set_exception(ConnectionError(reason))
            self._lost(connection, reason)

        connection = FrameConnection(pb.PeerFrame.FromString, first, lost, self._silence_limit_ms)
        await self._system.connect(connection, self.quorum.members[rank].address, self._security)
        self._add(rank, connection)
        self._greet(rank, connection, hello)
        theirs = await answer
        self._validator.check_hello(theirs)
        return theirs

    async def _accept(self, rank: int, service: PeerService, hello: pb.PeerHello) -> pb.PeerHello:
        """Wait for a neighbour of higher rank to connect, and return its hello."""
        connection, theirs = await service.take(self.quorum.id, self.quorum.members[rank].process)
        connection.on_frame = self._frame
        connection.on_lost = self._lost
        self._add(rank, connection)
        self._validator.check_hello(theirs)
        self._greet(rank, connection, hello)
        for message in connection.take_early():
            self._frame(connection, message)
        return theirs

    def _greet(self, rank: int, connection: FrameConnection, hello: pb.PeerHello) -> None:
        connection.send(pb.PeerFrame(hello=hello))
        if rank in self._missed_fences:
            connection.send(self._missed_fences[rank])

    def _check_hello(self, rank: int, frame: pb.PeerFrame, answer: asyncio.Future[pb.PeerHello]) -> None:
        process = Process(frame.hello.replica_id, frame.hello.incarnation)
        if frame.WhichOneof("body") == "hello" and process == self.quorum.members[rank].process:
            answer.set_result(frame.hello)
        else:
            answer.set_exception(ConnectionError(f"a different process answered at its address ({process})"))

    def _add(self, rank: int, connection: FrameConnection) -> None:
        if self._closed:
            connection.close()
            return
        self._connections[rank] = connection
        self._ranks[connection] = rank

    def _frame(self, connection: FrameConnection, message: Message) -> None:
        rank = self._ranks.get(connection)
        frame = cast(pb.PeerFrame, message)
        if rank is None or self._closed:
            return
        try:
            self._validator.admit(rank, frame)
        except WireError as error:
            connection.close()
            self._on_lost(self.quorum.id, self._ranks.pop(connection), str(error))
        else:
            self._carry_out(self._relay.received(rank, frame, self._now_ms()))

    def _carry_out(self, effects: list[RelayEffect], for_core: bool = False) -> None:
        """Carry out the relay's effects. ``for_core`` defers deliveries, because the core must not be re-entered."""
        for effect in effects:
            if isinstance(effect, Write):
                data = effect.frame.SerializeToString()
                for rank in effect.neighbours:
                    if rank in self._connections:
                        self._connections[rank].send_raw(data)
                    elif effect.frame.HasField("fenced"):
                        self._missed_fences[rank] = effect.frame
            elif not isinstance(effect, Deliver):
                self._hellos.set_result(effect.hellos)
            elif for_core:
                self._loop.call_soon(self._on_frame, self.quorum.id, *effect)
            else:
                self._on_frame(self.quorum.id, *effect)
        if self._relay.topology.is_tree:
            self._alarm.set(self._relay.deadline_ms())

    def _lost(self, connection: FrameConnection, reason: str) -> None:
        rank = self._ranks.get(connection)
        if rank is not None and not self._closed:
            self._on_lost(self.quorum.id, rank, reason)

    def _name(self, rank: int) -> str:
        return self.quorum.members[rank].name

    def _now_ms(self) -> int:
        return int(1000 * self._loop.time())


def _retrieve_exception(task: asyncio.Task[pb.PeerHello]) -> None:
    """Mark the exception of ``task`` as seen. asyncio reports one that nobody retrieves, which ends the control thread."""
    if not task.cancelled():
        task.exception()
