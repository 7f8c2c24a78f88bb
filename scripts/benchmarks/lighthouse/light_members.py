"""Client process of ``bench lighthouse``: thousands of members of one job in one event loop, without training.

Each has its own connection and stream. Outgoing messages are serialised once for all members. Of incoming messages,
only new quorums are parsed, once each.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable
from typing import Any

from benchmarks.harness.channel import Channel
from benchmarks.lighthouse.light_session import LightSession, message_frame, opening
from lighthouse.calls import report_exit
from lighthouse.client import ANSWER_EVERY
from lighthouse.common import wire
from lighthouse.common.messages import (
    Head,
    Heartbeat,
    Hello,
    Position,
    Process,
    Progress,
    Quorum,
    QuorumFormed,
    QuorumRequest,
)
from lighthouse.common.timeouts import Timeouts
from lighthouse.rpc import SESSION

JOB = "bench"
REVOKE, QUORUM_FORMED, RETIRED, PING, HEARTBEAT = b"\x0a", b"\x12", b"\x1a", b"\x2a", b"\x32"
"""First byte of a SessionDown with this body: field number << 3 | 2."""
PHASES = ("compute", "reduce", "apply")
CONNECT_BATCH = 64
SLOTS = 100
"""Heartbeats are spread over this many slots per interval."""
DEADLINE_S = 180.0
PONG_FRAME = message_frame(wire.encode_up(wire.Pong()))
HANDSHAKE_FRAME = message_frame(wire.encode_up(Heartbeat(Progress(), quiet=True)))
"""A member confirms the first answer. Until then, a broken stream does not count as a death."""
START = Position(0, Head(0, 0, "d0"), in_sync=True)


class Member:
    """One replica group: a process and, while it lives, its stream."""

    def __init__(self, crowd: Crowd, name: str) -> None:
        self.process = Process(name, "0")
        self.quorum_id = 0
        self.fenced_id = 0
        self._crowd = crowd
        self._life = 0
        self._session: LightSession | None = None
        self._known = asyncio.Event()

    async def connect(self) -> None:
        """Start an incarnation: connect, send hello and request a quorum. Return on the hello's reply."""
        self._life += 1
        self.process = Process(self.process.replica_id, str(self._life))
        self.quorum_id = self.fenced_id = 0
        self._known.clear()
        messages = (wire.Open(JOB, self.process, 1, Hello(START, "127.0.0.1:9", 1)), QuorumRequest(START))
        greeting = b"".join(message_frame(wire.encode_up(message)) for message in messages)
        self._session = session = LightSession(self._crowd.opening + greeting, self._on_message, self._on_end)
        loop = asyncio.get_running_loop()
        await loop.create_connection(lambda: session, self._crowd.host, self._crowd.port)
        await self._known.wait()

    def ask(self) -> None:
        """Leave the quorum and request the next, unless already requested."""
        if self.fenced_id < self.quorum_id:
            self.fenced_id = self.quorum_id
            self.send(self._crowd.request_frame)

    def send(self, frames: bytes) -> None:
        """Write; dropped if it is dead."""
        if self._session is not None:
            self._session.send(frames)

    def die(self) -> None:
        """Break the stream."""
        if self._session is not None:
            session, self._session = self._session, None
            session.abort()

    def _on_message(self, data: bytes) -> None:
        kind = data[:1]
        if kind == HEARTBEAT:
            if not self._known.is_set():
                self.send(HANDSHAKE_FRAME)
            self._known.set()
        elif kind == QUORUM_FORMED:
            self._crowd.formed(self, data)
        elif kind == REVOKE:
            self.ask()
        elif kind == PING:
            self.send(PONG_FRAME)
        elif kind == RETIRED:
            self._crowd.fail(f"{self.process} got {wire.decode_down(data)}")

    def _on_end(self) -> None:
        self._crowd.fail(f"the Lighthouse ended the stream of {self.process}")


class Crowd:
    """All members and their shared state."""

    def __init__(self, address: str, count: int) -> None:
        self.address = address
        self.host, _, port = address.rpartition(":")
        self.port = int(port)
        self.opening = opening(address, SESSION)
        self.members = [Member(self, f"group_{index}") for index in range(count)]
        self.request_frame = b""
        """Leaves the newest quorum, with its step committed."""
        self._formed = b""
        self._quorum: Quorum | None = None
        self._missing: set[Process] = set()
        self._wanted = count
        self._done: asyncio.Future[float] | None = None
        self._failure = ""

    def formed(self, member: Member, data: bytes) -> None:
        """A quorum has reached ``member``."""
        if data != self._formed:
            message = wire.decode_down(data)
            assert isinstance(message, QuorumFormed)
            quorum = self._quorum = message.quorum
            self._formed, self._missing = data, {m.process for m in quorum.members}
            position = Position(quorum.id, Head(quorum.base.step + 1, quorum.id), in_sync=True)
            self.request_frame = message_frame(wire.encode_up(QuorumRequest(position)))
        assert self._quorum is not None
        member.quorum_id = self._quorum.id
        self._missing.discard(member.process)
        complete = not self._missing and len(self._quorum.members) == self._wanted
        if complete and self._done is not None and not self._done.done():
            self._done.set_result(time.perf_counter())

    def fail(self, text: str) -> None:
        """Report an error that voids the run."""
        self._failure = self._failure or text
        if self._done is not None and not self._done.done():
            self._done.set_exception(RuntimeError(text))

    async def until_all_have_a_quorum(self, of: int, begin: Callable[[], Awaitable[object]]) -> float:
        """Milliseconds from ``begin`` until all ``of`` members are in a new quorum.

        Raises:
            RuntimeError: a stream ended unexpectedly.
            TimeoutError: it took longer than DEADLINE_S.
        """
        if self._failure:
            raise RuntimeError(self._failure)
        self._done, self._wanted = asyncio.get_running_loop().create_future(), of
        started = time.perf_counter()
        async with asyncio.timeout(DEADLINE_S):
            await begin()
            ended = await self._done
        return 1000 * (ended - started)

    async def connect(self) -> None:
        """Connect all members in batches: with thousands at once, opening a stream would time out."""
        for first in range(0, len(self.members), CONNECT_BATCH):
            await asyncio.gather(*(m.connect() for m in self.members[first : first + CONNECT_BATCH]))

    async def ask(self) -> None:
        """All leave the quorum at once."""
        for member in self.members:
            member.ask()

    async def heartbeat_forever(self) -> None:
        """Send all heartbeats at the default interval, evenly spread, with training progress between them."""
        pause_s = Timeouts().heartbeat_interval_ms / 1000 / SLOTS
        due_s, turn = time.perf_counter(), 0
        while True:
            lap = turn // SLOTS
            heartbeat = Heartbeat(
                Progress(lap, PHASES[lap % len(PHASES)], turn), quiet=lap % ANSWER_EVERY != 0
            )
            frames = message_frame(wire.encode_up(heartbeat))
            for member in self.members[turn % SLOTS :: SLOTS]:
                member.send(frames)
            turn, due_s = turn + 1, due_s + pause_s
            await asyncio.sleep(max(0.0, due_s - time.perf_counter()))


class Commands:
    """Runs commands. Each replies with the elapsed milliseconds and this process's CPU seconds."""

    def __init__(self, crowd: Crowd, seed: int) -> None:
        self._crowd = crowd
        self._random = random.Random(seed)

    async def connect(self) -> dict[str, float]:
        """Connect all, and wait for the first quorum."""
        crowd = self._crowd
        return {"ms": await crowd.until_all_have_a_quorum(len(crowd.members), crowd.connect)}

    async def rest(self, seconds: float) -> dict[str, float]:
        """Nothing but heartbeats."""
        await asyncio.sleep(seconds)
        return {"ms": 1000 * seconds}

    async def round(self) -> dict[str, float]:
        """Request the next quorum for all, and wait for it."""
        crowd = self._crowd
        return {"ms": await crowd.until_all_have_a_quorum(len(crowd.members), crowd.ask)}

    async def loss(self, reported: bool) -> dict[str, float]:
        """Kill one, and wait until the rest have the next quorum. Then replace it (``join_ms``)."""
        crowd, victim = self._crowd, self._random.choice(self._crowd.members)

        async def die() -> None:
            victim.die()
            if reported:
                await asyncio.to_thread(report_exit, crowd.address, JOB, victim.process)

        lost_ms = await crowd.until_all_have_a_quorum(len(crowd.members) - 1, die)
        joined_ms = await crowd.until_all_have_a_quorum(len(crowd.members), victim.connect)
        return {"ms": lost_ms, "join_ms": joined_ms}


async def serve(channel: Channel, options: dict[str, Any]) -> None:
    """Run commands until the channel closes."""
    crowd = Crowd(options["address"], options["count"])
    bench = Commands(crowd, options["seed"])

    heartbeats = asyncio.create_task(crowd.heartbeat_forever())
    while (command := await asyncio.to_thread(channel.receive)) is not None:
        name, before_s = command.pop("do"), time.process_time()
        answer = await getattr(bench, name)(**command)
        channel.send(**answer, cpu_s=time.process_time() - before_s)
    heartbeats.cancel()
    for member in crowd.members:
        member.die()


def main() -> None:
    """The first command says where the Lighthouse is and how many members there are."""
    channel = Channel()
    options = channel.receive()
    asyncio.run(serve(channel, options))


if __name__ == "__main__":
    main()
