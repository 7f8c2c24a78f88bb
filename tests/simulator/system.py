"""The interfaces of ``manager.control.system`` on the simulated network. Connections skip the handshake."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, NoReturn, cast

from lighthouse.common.security import Security
from simulator.doubles.donors import Directory
from simulator.event_loop import EventLoop
from simulator.network import LIGHTHOUSE_ADDRESS, End, Killed, Life, Network
from simulator.threads import Condition, Event, Thread
from torchft_plus.core.manager.control.frame_connection import FrameConnection

UNWIND_MS = 10_000
"""A rank that outlives its group and hangs is terminated after this time, as by a launcher or ``surviving_rank._UNWIND_S``."""


class System:
    """The operating system interface of one simulated process.

    Args:
        on_exit: terminates the process, given a message and an exit status.
        directory: replaces the production transfers of state.
    """

    def __init__(
        self,
        network: Network,
        life: Life,
        on_exit: Callable[[str, int], None],
        directory: Directory,
    ) -> None:
        self._network = network
        self._life = life
        self._on_exit = on_exit
        self._loop = EventLoop(life)
        self.now_s = life.now_s
        self.condition = partial(Condition, life)
        self.event = partial(Event, life)
        self.spawn = partial(Thread, life)
        self.listen = partial(FrameServer, network, life, self._loop)
        self.dialer = partial(Dialer, network, life, self._loop)
        self.fetch_state = partial(directory.fetch_state, life)
        self.receive_state = partial(directory.receive_state, life)
        self.send_state = directory.send_state

    def state_link(self, seat: Any) -> Any:
        """The doubles of the transfer work on the seat itself."""
        return seat

    def run(self, main: Coroutine[Any, Any, None]) -> None:
        ended, task = self.event(), self._loop.create_task(main)
        task.add_done_callback(lambda _: ended.set())
        ended.wait()
        self._loop.close()
        task.result()

    async def connect(self, connection: FrameConnection, address: str, security: Security) -> None:
        answer: asyncio.Future[End | str] = self._loop.create_future()

        def answered(result: End | str) -> None:
            if not answer.done():
                answer.set_result(result)
            elif isinstance(result, End):
                result.close()

        self._network.dial(self._life, address, answered, answered)
        if isinstance(result := await answer, str):
            raise ConnectionRefusedError(result)
        Transport(self._loop, result, connection)

    def outlives_group(self, sentence: str) -> bool:
        if self._life.world.settings.restarts_ranks:
            self._life.world.hit("a rank outlives its group")
            self._life.after(UNWIND_MS, self._on_exit, f"{sentence}, and this rank did not unwind", 75)
        return self._life.world.settings.restarts_ranks

    def dump_stacks(self) -> None: ...

    def report_overdue(self, events: object, step: int) -> None: ...

    def exit(self, sentence: str, status: int) -> NoReturn:
        self._on_exit(sentence, status)
        raise Killed


class Transport:
    """Carries the bytes of one ``FrameConnection``."""

    def __init__(self, loop: EventLoop, end: End, connection: FrameConnection) -> None:
        self.write, self.close, self.abort = end.send, end.close, end.close
        connection.connection_made(cast(asyncio.Transport, self))
        connection.admit()
        end.attach(
            partial(loop.enter, connection.data_received),
            lambda reason: loop.enter(connection.connection_lost, ConnectionError(reason)),
        )

    def get_extra_info(self, name: str) -> None: ...


class FrameServer:
    """Listens on a port that has not been used before."""

    def __init__(
        self,
        network: Network,
        life: Life,
        loop: EventLoop,
        factory: Callable[[], FrameConnection],
        host: str,
        security: Security,
    ) -> None:
        self.address = f"{host}:{next(network.ports)}"
        self._closed = False
        network.listen(
            self.address, life, lambda end: end.close() if self._closed else Transport(loop, end, factory())
        )

    def close(self) -> None:
        self._closed = True


class Dialer:
    """The clock, random numbers and streams that ``LighthouseClient`` needs."""

    def __init__(
        self, network: Network, life: Life, loop: EventLoop, address: str, security: Security
    ) -> None:
        self.now_s = life.now_s
        self.uniform = life.world.random.uniform
        self.dialled = address
        self.open = partial(Stream, network, life, loop)


class Stream:
    """The client side of a gRPC call. Messages sent before the connection opens are buffered."""

    def __init__(self, network: Network, life: Life, loop: EventLoop, name: str) -> None:
        self._end: End | None = None
        self._unsent: list[bytes] = []
        self._closed = False
        self._received: asyncio.Queue[bytes | str] = asyncio.Queue()
        self._put = partial(loop.enter, self._received.put_nowait)
        network.dial(life, LIGHTHOUSE_ADDRESS, self._opened, self._put)

    def send(self, data: bytes) -> None:
        (self._unsent.append if self._end is None else self._end.send)(data)

    async def receive(self) -> bytes:
        if isinstance(item := await self._received.get(), str):
            raise ConnectionError(item)
        return item

    async def close(self) -> None:
        self._closed = True
        if self._end is not None:
            self._end.close()

    def _opened(self, end: End) -> None:
        self._end = end
        end.attach(self._put, self._put)
        if self._closed:
            end.close()
        for data in self._unsent:
            end.send(data)
