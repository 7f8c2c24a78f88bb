"""The links between a group's leader and its other ranks: one TCP connection per rank, for reports and commands.

Both sides send heartbeats, and those of a rank carry its progress. A rank is lost only if its connection breaks, which
ends its group's incarnation (rule M7). Silence is reported, and may end again (rule M27).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import cast

from google.protobuf.message import Message

from lighthouse.common.messages import Progress
from lighthouse.common.security import Security
from torchft_plus.core.manager.control.frame_connection import FrameConnection
from torchft_plus.core.manager.control.handshake import FrameServer
from torchft_plus.core.manager.control.system import SYSTEM, System
from torchft_plus.core.manager.protocol.frame_validation import WireError, check_report
from torchft_plus.core.manager.settings import SharedTimeouts
from torchft_plus.pb import peer_pb2 as pb


class _Watch:
    """Sends heartbeats on one connection, and measures the other side's silence.

    ``on_silence`` gets the value of ``silent_ms`` at each heartbeat while that is not 0, and once when it returns to 0.
    """

    def __init__(
        self,
        connection: FrameConnection,
        heartbeat: Callable[[], Message],
        timeouts: SharedTimeouts,
        on_silence: Callable[[int], None],
    ) -> None:
        self._connection = connection
        self._heartbeat = heartbeat
        self._timeouts = timeouts
        self._limit_ms = timeouts.current.rank_silence_ms
        self._on_silence = on_silence
        # The length of the silence so far, or 0 while it is within the limit.
        self.silent_ms = 0
        self._loop = asyncio.get_running_loop()
        self._heard_s = self._loop.time()
        # No silence is reported before this time, which a change of the limit moves.
        self._excused_until_s = self._heard_s
        self._schedule(self._heard_s)

    def heard(self) -> None:
        self._heard_s = self._loop.time()
        if self.silent_ms:
            self.silent_ms = 0
            self._on_silence(0)

    def close(self) -> None:
        self._timer.cancel()

    def _schedule(self, now_s: float) -> None:
        interval_s = max(50, self._limit_ms // 5) / 1000
        self._timer = self._loop.call_later(interval_s, self._on_timer, now_s + interval_s)

    def _on_timer(self, due_s: float) -> None:
        now_s = self._loop.time()
        self._connection.send(self._heartbeat())
        limit_ms = self._timeouts.current.rank_silence_ms
        if limit_ms != self._limit_ms:
            # The other side keeps its old interval until its next heartbeat.
            self._excused_until_s = max(self._excused_until_s, now_s + self._limit_ms / 1000)
            self._limit_ms = limit_ms
        if now_s - due_s > limit_ms / 2000:
            self._heard_s = now_s  # A pause of this process is not the other side's silence.
        self._schedule(now_s)
        silent_ms = int(1000 * (now_s - self._heard_s))
        if silent_ms > limit_ms and now_s > self._excused_until_s:
            self.silent_ms = silent_ms
            self._on_silence(silent_ms)


class LeaderHub:
    """The leader's end of the links.

    Args:
        on_report: Called with ``(group_rank, frame)`` for each report or heartbeat from another rank.
        on_lost: Called with ``(group_rank, reason)`` when a rank is lost.
        on_silence: Called when ``silent_ranks`` may have changed.
        security: The credentials that ranks must present.
    """

    def __init__(
        self,
        job_id: str,
        replica_id: str,
        group_world_size: int,
        timeouts: SharedTimeouts,
        on_report: Callable[[int, pb.RankFrame], None],
        on_lost: Callable[[int, str], None],
        on_silence: Callable[[], None],
        security: Security | None = None,
        system: System = SYSTEM,
    ) -> None:
        self._system = system
        self._security = security or Security()
        self._job_id = job_id
        self._replica_id = replica_id
        self._group_world_size = group_world_size
        self._timeouts = timeouts
        self._on_report = on_report
        self._on_lost = on_lost
        self._on_silence = on_silence
        self._server: FrameServer | None = None
        # Each rank that has said hello has an entry in all three. None is ever removed, so a rank cannot connect
        # twice.
        self._ranks: dict[int, FrameConnection] = {}
        self._by_connection: dict[FrameConnection, int] = {}
        self._watches: dict[int, _Watch] = {}
        self._complete = asyncio.Event()
        if group_world_size == 1:
            self._complete.set()

    async def listen(self, host: str) -> str:
        """Listen on any free port of ``host``; returns the address."""
        self._server = self._system.listen(self._connection, host, self._security)
        return self._server.address

    async def wait_complete(self, timeout_ms: int) -> list[int]:
        """Wait until every rank has connected; returns the group ranks that did not come in time."""
        try:
            await asyncio.wait_for(self._complete.wait(), timeout_ms / 1000)
        except TimeoutError:
            return self.missing_ranks()
        return []

    def missing_ranks(self) -> list[int]:
        """Return the group ranks that have not connected yet (any thread)."""
        return [rank for rank in range(1, self._group_world_size) if rank not in self._ranks]

    def send(self, group_rank: int, command: pb.Command) -> None:
        """Send a command to one rank other than the leader's own."""
        if group_rank in self._ranks:
            self._ranks[group_rank].send(command)

    def silent_ranks(self) -> frozenset[int]:
        """Return the ranks that have sent nothing for ``Timeouts.rank_silence_ms``."""
        return frozenset(rank for rank, watch in self._watches.items() if watch.silent_ms)

    def close(self) -> None:
        """Stop listening, and close all links after sending what is queued."""
        for watch in self._watches.values():
            watch.close()
        if self._server is not None:
            self._server.close()
        for connection in self._ranks.values():
            connection.close()

    def _connection(self) -> FrameConnection:
        return FrameConnection(pb.RankFrame.FromString, self._first, self._lost)

    def _first(self, connection: FrameConnection, message: Message) -> None:
        """Handle a connection's first frame, which must be the hello of a missing rank of this group."""
        frame = cast(pb.RankFrame, message)
        hello = frame.hello
        known = (
            frame.WhichOneof("body") == "hello"
            and (hello.job_id, hello.replica_id) == (self._job_id, self._replica_id)
            and hello.group_world_size == self._group_world_size
            and 0 < hello.group_rank < self._group_world_size
            and hello.group_rank not in self._ranks
        )
        if not known:
            connection.close()
            return
        rank = hello.group_rank
        self._ranks[rank] = connection
        self._by_connection[connection] = rank
        connection.on_frame = self._frame
        self._watches[rank] = _Watch(
            connection,
            lambda: pb.Command(heartbeat=pb.RankHeartbeat()),
            self._timeouts,
            lambda _: self._on_silence(),
        )
        if len(self._ranks) == self._group_world_size - 1:
            self._complete.set()

    def _frame(self, connection: FrameConnection, message: Message) -> None:
        frame = cast(pb.RankFrame, message)
        rank = self._by_connection[connection]
        self._watches[rank].heard()
        try:
            check_report(rank, frame)
        except WireError as error:
            connection.close()
            self._on_lost(rank, str(error))
            return
        self._on_report(rank, frame)

    def _lost(self, connection: FrameConnection, reason: str) -> None:
        rank = self._by_connection.get(connection)
        if rank is not None:
            self._on_lost(rank, reason)


class RankLink:
    """The end of the link on a rank other than the leader.

    Args:
        on_command: Called with each command from the leader.
        on_lost: Called with the reason when the connection breaks.
        on_silence: Called repeatedly with the milliseconds for which the leader has been silent, and with 0 at the end.
        security: The credentials that this rank presents.
        progress: Returns the progress of this rank's training thread.
    """

    def __init__(
        self,
        hello: pb.RankHello,
        timeouts: SharedTimeouts,
        on_command: Callable[[pb.Command], None],
        on_lost: Callable[[str], None],
        on_silence: Callable[[int], None],
        security: Security | None = None,
        system: System = SYSTEM,
        progress: Callable[[], Progress] = Progress,
    ) -> None:
        self._system = system
        self._progress = progress
        self._security = security or Security()
        self._hello = hello
        self._timeouts = timeouts
        self._on_command = on_command
        self._on_lost = on_lost
        self._on_silence = on_silence
        self._connection: FrameConnection | None = None
        self._watch: _Watch | None = None

    async def connect(self, address: str, timeout_ms: int) -> None:
        """Connect to the leader.

        Raises:
            PeerRefused: If the token or TLS settings of the two sides do not match.
            OSError or TimeoutError: If nothing answers at ``address``.
        """
        connection = FrameConnection(
            pb.Command.FromString, self._frame, lambda _, reason: self._on_lost(reason)
        )
        await asyncio.wait_for(self._system.connect(connection, address, self._security), timeout_ms / 1000)
        self._connection = connection
        connection.send(pb.RankFrame(hello=self._hello))
        self._watch = _Watch(connection, self._heartbeat, self._timeouts, self._on_silence)

    def _heartbeat(self) -> pb.RankFrame:
        now = self._progress()
        return pb.RankFrame(heartbeat=pb.RankHeartbeat(step=now.step, phase=now.phase, counter=now.counter))

    def send(self, frame: pb.RankFrame) -> None:
        """Report to the leader."""
        if self._connection is not None:
            self._connection.send(frame)

    def close(self) -> None:
        """Close the link after sending what is queued."""
        if self._watch is not None:
            self._watch.close()
        if self._connection is not None:
            self._connection.close()

    def _frame(self, connection: FrameConnection, message: Message) -> None:
        command = cast(pb.Command, message)
        if self._watch is not None:
            self._watch.heard()
        if command.WhichOneof("body") != "heartbeat":
            self._on_command(command)
