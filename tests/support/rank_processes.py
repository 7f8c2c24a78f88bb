"""Real processes for tests of communicators: one per replica rank, forked from a server that has torch imported."""

from __future__ import annotations

import os
import pickle
import signal
import sys
import time
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from datetime import timedelta
from multiprocessing.connection import Connection, Pipe
from typing import Any

import torch
from torch._C._distributed_c10d import PrefixStore, TCPStore

from support import forks
from torchft_plus.core.communicators.base import Communicator, CommunicatorSpec, Operation
from torchft_plus.core.communicators.gloo import GlooBackend
from torchft_plus.core.communicators.rendezvous import MeshRendezvous, StoreRendezvous

# A rank imports the test module of its scenario.
_PRELOAD = (*forks.PLAIN, "torch.distributed.tensor", "hypothesis.strategies", "pytest")


def _send(pipe: Connection, value: Any) -> None:
    """``pipe.send`` would pass a tensor as shared memory, which only multiprocessing's own children can open."""
    pipe.send_bytes(pickle.dumps(value))


@dataclass
class Rank:
    """What a scenario gets in its process."""

    rank: int
    size: int
    port: int
    pipe: Connection
    kept: list[Communicator] = field(default_factory=list)
    """They stay open until the test ends, because closing one fails the last operation of a slower rank."""

    def store(self, prefix: str) -> PrefixStore:
        tcp = TCPStore("127.0.0.1", self.port, is_master=False, timeout=timedelta(seconds=20))
        return PrefixStore(prefix, tcp)

    def communicator(self, quorum_id: int = 1, timeout_ms: int = 20_000, **changes: Any) -> Communicator:
        """A gloo communicator; ``changes`` replace rank and world_size."""
        spec = CommunicatorSpec(
            store=self.store(f"{quorum_id}/{changes.pop('prefix', '')}"),
            rank=changes.pop("rank", self.rank),
            world_size=changes.pop("world_size", self.size),
            quorum_id=quorum_id,
            timeout_ms=timeout_ms,
            **changes,
        )
        self.kept = [*(one for one in self.kept if one.error is None), GlooBackend().create(spec)]
        return self.kept[-1]

    def say(self, message: Any) -> None:
        _send(self.pipe, ("message", message))

    def hear(self, timeout_s: float = 30) -> Any:
        if not self.pipe.poll(timeout_s):
            raise TimeoutError(f"rank {self.rank} heard nothing")
        return self.pipe.recv()


def mesh_over(store: Any, rank: int) -> MeshRendezvous:
    """Return a Manager's kind of rendezvous, for which ``store`` stands in for the leaders."""
    shared = StoreRendezvous(store, rank)
    mesh = MeshRendezvous(shared.put)
    mesh.get = shared.get
    return mesh


def wait_ended(operations: Any, timeout_s: float = 30) -> None:
    """Poll until all operations have ended."""
    deadline = time.monotonic() + timeout_s
    pending: list[Operation] = list(operations)
    while not all(operation.poll() for operation in pending):
        if time.monotonic() > deadline:
            raise TimeoutError("an operation has not ended")
        time.sleep(0.0005)


def _main() -> None:
    """Run the scenario that the test sends to the standard input, which is a socket."""
    pipe = Connection(os.dup(0))
    with open(os.devnull) as nothing:
        os.dup2(nothing.fileno(), 0)
    sys.path[:], place = pipe.recv()
    rank = Rank(*place, pipe)
    torch.set_num_threads(1)
    try:
        scenario, arguments = pipe.recv()
        _send(pipe, ("result", scenario(rank, *arguments)))
        if rank.kept:
            rank.pipe.poll(120)  # The test kills this process when it has all results.
    except BaseException:  # noqa: BLE001 - told to the test
        _send(pipe, ("error", traceback.format_exc()))
    pipe.close()
    sys.stdout.flush()
    os._exit(0)


class Ranks:
    """The processes of one test."""

    def __init__(self, scenario: Callable[..., Any], size: int, arguments: tuple[Any, ...]) -> None:
        self._store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self.size = size
        self.pipes: list[Connection] = []
        self.processes: list[forks.Popen] = []
        for index in range(size):
            ours, theirs = Pipe()
            with theirs:
                command = [sys.executable, __file__]
                self.processes.append(forks.Popen(command, preload=_PRELOAD, stdin=theirs.fileno()))
            self.pipes.append(ours)
            _send(ours, (sys.path, (index, size, self._store.port)))
        self.tell((scenario, arguments))

    def signal(self, rank: int, number: signal.Signals) -> None:
        os.kill(self.processes[rank].pid, number)

    def tell(self, message: Any, *ranks: int) -> None:
        for rank in ranks or range(self.size):
            _send(self.pipes[rank], message)

    def message(self, rank: int, timeout_s: float = 40) -> Any:
        return self._receive(rank, "message", timeout_s)

    def result(self, rank: int, timeout_s: float = 40) -> Any:
        return self._receive(rank, "result", timeout_s)

    def results(self, timeout_s: float = 40) -> list[Any]:
        return [self.result(rank, timeout_s) for rank in range(self.size)]

    def _receive(self, rank: int, expected: str, timeout_s: float) -> Any:
        assert self.pipes[rank].poll(timeout_s), f"rank {rank} said nothing within {timeout_s} s"
        kind, value = self.pipes[rank].recv()
        assert kind == expected, f"rank {rank}: {kind} {value}"
        return value

    def close(self) -> None:
        for process in self.processes:
            process.kill()
        for process in self.processes:
            process.wait(60)


@contextmanager
def start_ranks(scenario: Callable[..., Any], size: int, *arguments: Any) -> Iterator[Ranks]:
    """Run ``scenario(rank, *arguments)`` in ``size`` processes; whatever is left is killed at the end."""
    ranks = Ranks(scenario, size, arguments)
    try:
        yield ranks
    finally:
        ranks.close()


def run_ranks(scenario: Callable[..., Any], size: int, *arguments: Any, timeout_s: float = 60) -> list[Any]:
    """Run the scenario in every process and return what each returned."""
    with start_ranks(scenario, size, *arguments) as ranks:
        return ranks.results(timeout_s)


if __name__ == "__main__":
    from support import rank_processes  # Scenarios use its classes, not those of ``__main__``.

    rank_processes._main()
