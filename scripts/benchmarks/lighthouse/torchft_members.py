"""Client process of ``bench lighthouse`` for torchft: members that use torchft's own ``LighthouseClient``.

Its calls block (without the GIL), so each member has a thread for quorums and one for heartbeats.
"""

from __future__ import annotations

import importlib
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from datetime import timedelta
from typing import Any

from benchmarks.harness.channel import Channel

CALL_DEADLINE = timedelta(seconds=120)
HEARTBEAT_INTERVAL_S = 0.1
"""The default of torchft's Manager."""


class Member:
    """One replica: two connections, as a torchft replica has one for each purpose in its manager server."""

    def __init__(self, client_class: Callable[[str, timedelta], Any], address: str, index: int) -> None:
        self.name = f"group_{index}"
        self._calls = client_class(f"http://{address}", CALL_DEADLINE)
        self._heartbeats = client_class(f"http://{address}", CALL_DEADLINE)
        self._dead = threading.Event()
        self._step = 0
        self._thread = threading.Thread(target=self._heartbeat, daemon=True)
        self._thread.start()

    def quorum(self) -> float:
        """Request the next quorum; return its arrival time."""
        self._step += 1
        self._calls.quorum(self.name, CALL_DEADLINE, address="127.0.0.1:9", step=self._step, world_size=1)
        return time.perf_counter()

    def die(self) -> None:
        """No more heartbeats."""
        self._dead.set()
        self._thread.join()

    def _heartbeat(self) -> None:
        while not self._dead.wait(HEARTBEAT_INTERVAL_S):
            self._heartbeats.heartbeat(self.name, CALL_DEADLINE)


class Commands:
    """Runs commands, like ``light_members.Commands``."""

    def __init__(self, address: str, count: int) -> None:
        coordination = importlib.import_module("torchft.coordination")
        self._make = lambda index: Member(coordination.LighthouseClient, address, index)
        self._members: list[Any] = []
        self._count = count
        self._pool = ThreadPoolExecutor(count)

    def connect(self) -> dict[str, float]:
        """All connect, and get a first quorum."""
        started = time.perf_counter()
        self._members = [self._make(index) for index in range(self._count)]
        threading.Event().wait(5 * HEARTBEAT_INTERVAL_S)  # until heartbeats have registered all
        self.round()
        return {"ms": 1000 * (time.perf_counter() - started)}

    def rest(self, seconds: float) -> dict[str, float]:
        """Nothing but heartbeats."""
        threading.Event().wait(seconds)
        return {"ms": 1000 * seconds}

    def round(self) -> dict[str, float]:
        """Request the next quorum for all, and wait for it."""
        started = time.perf_counter()
        calls: list[Future[float]] = [self._pool.submit(member.quorum) for member in self._members]
        return {"ms": 1000 * (max(call.result() for call in calls) - started)}

    def loss(self, reported: bool) -> dict[str, float]:
        """Kill one (which cannot be reported), and wait until the rest, requesting at once, have the next quorum."""
        assert not reported
        started = time.perf_counter()
        self._members.pop().die()
        lost = self.round()["ms"]
        return {"ms": 1000 * (time.perf_counter() - started), "ask_ms": lost}


def main() -> None:
    """The first command says where the Lighthouse is and how many members there are."""
    channel = Channel()
    options = channel.receive()
    bench = Commands(options["address"], options["count"])

    for command in channel:
        name, before_s = command.pop("do"), time.process_time()
        answer = getattr(bench, name)(**command)
        channel.send(**answer, cpu_s=time.process_time() - before_s)
    os._exit(0)  # hundreds of threads are in the middle of a heartbeat


if __name__ == "__main__":
    main()
