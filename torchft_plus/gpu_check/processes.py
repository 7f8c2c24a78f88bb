"""Runs each check in processes of its own, which share the GPUs if there are too few."""

from __future__ import annotations

import faulthandler
import multiprocessing
import os
import statistics
import time
import traceback
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from multiprocessing.connection import Connection, wait
from typing import cast

import torch
import torch.distributed as dist

from lighthouse.common.deadlines import START_S
from torchft_plus.core.communicators.stores import serve_store
from torchft_plus.core.device.sharing import as_own_host
from torchft_plus.core.process.patching import with_variables
from torchft_plus.gpu_check.group import Group

LIMIT_S = 240
"""The time limit of each check."""
FAILED = "FAILED"
NOT_TRIED = "not tried"
Rows = Iterator[tuple[str, str]]


@dataclass(frozen=True)
class Rank:
    """One process of a check."""

    number: int
    size: int
    port: int
    size_mb: int
    backend: str
    shared_gpus: int
    """The number of GPUs that the check's ranks share, or 0 if each has its own."""

    @property
    def device(self) -> int:
        """The index of its GPU among the visible ones."""
        return 0 if self.shared_gpus else self.number

    def group(self, timeout_s: float = 60) -> Group:
        return Group(self.backend, self.port, timeout_s)

    def store(self, name: str) -> dist.Store:
        return dist.PrefixStore(name, dist.TCPStore("127.0.0.1", self.port))

    def connect(self, group: Group, name: str, size: int) -> float:
        """Build a communicator of the first ``size`` ranks and verify a sum. Return how long the build took."""
        started = time.perf_counter()
        group.build(name, self.number, size)
        elapsed = time.perf_counter() - started
        tensor = torch.ones(1 << 18, device="cuda")
        group.allreduce(tensor).wait()
        assert tensor.eq(size).all(), f"the sum over {size} ranks is wrong"
        return elapsed

    def barrier(self, name: str, size: int) -> None:
        store = self.store(name)
        store.set(str(self.number), "")
        store.wait([str(number) for number in range(size)])


def seconds(function: Callable[[], object], repeats: int = 1) -> float:
    """Return the median time until the device is idle again."""
    times = []
    for _ in range(repeats):
        torch.cuda.synchronize()
        started = time.perf_counter()
        function()
        torch.cuda.synchronize()
        times.append(time.perf_counter() - started)
    return statistics.median(times)


def serve(check: Callable[..., Rows], rank: Rank, arguments: tuple[object, ...], results: Connection) -> None:
    """Run one rank of a check. Rank 0 reports its rows, and every rank its failures."""
    faulthandler.dump_traceback_later(LIMIT_S, exit=True)
    if rank.shared_gpus:
        place = {"RANK": str(rank.number), "WORLD_SIZE": str(rank.size)}
        os.environ.update(as_own_host(os.environ | place, rank.number, rank.shared_gpus))
    try:
        for what, result in check(rank, *arguments):
            if rank.number == 0 or FAILED in result:
                results.send((what, result))
    except Exception as error:  # noqa: BLE001 - Any failure belongs in the report.
        traceback.print_exc()
        summary = str(error).partition("\n")[0]
        results.send(
            (f"{check.__name__}, rank {rank.number}", f"{FAILED}: {type(error).__name__}: {summary}")
        )
        os._exit(1)
    os._exit(0)


def run(
    check: Callable[..., Rows], size: int, size_mb: int, backend: str, *arguments: object, **variables: str
) -> Rows:
    """Run a check in its own processes, so that a crash or a hang becomes a row of the report.

    With further environment ``variables`` they are not forked, because a library may read those as it is loaded.
    """
    context = multiprocessing.get_context("spawn") if variables else multiprocessing.get_context("forkserver")
    context.set_forkserver_preload(["torchft_plus.gpu_check.collectives"])
    store = serve_store("127.0.0.1", round(1000 * START_S))
    gpus = torch.cuda.device_count()
    shared_gpus = gpus if gpus < size else 0
    running = {}
    for number in range(size):
        reader, writer = context.Pipe(duplex=False)
        process = context.Process(
            target=serve,
            args=(check, Rank(number, size, store.port, size_mb, backend, shared_gpus), arguments, writer),
            daemon=True,
        )
        with with_variables(variables):
            process.start()
        writer.close()
        running[reader] = number, process
    end_s = time.monotonic() + LIMIT_S + 30
    while running and (ready := wait(list(running), max(0.0, end_s - time.monotonic()))):
        try:
            yield cast("Connection", ready[0]).recv()
        except EOFError:
            number, process = running.pop(ready[0])
            process.join(30)
            if process.exitcode != 0:
                yield f"{check.__name__}, rank {number}", f"{FAILED}: exit status {process.exitcode}"
                end_s = min(end_s, time.monotonic() + 5)  # The other ranks would wait for this one.
    for number, process in running.values():
        process.kill()
        process.join(30)
        yield f"{check.__name__}, rank {number}", f"{FAILED}: did not finish"
