"""One process of ``bench overhead``: times blocks of steps in the requested mode.

``plain`` and ``plain_again`` are identical, so their difference is noise.
"""

from __future__ import annotations

import gc
import os
import resource
import time
from collections.abc import Callable
from dataclasses import replace
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import TCPStore

from benchmarks.harness.channel import Channel
from benchmarks.systems.managers import (
    Membership,
    System,
    TorchftTuning,
    mlp,
    sgd,
    torchft_plus_system,
    torchft_system,
)

Step = Callable[[], None]
PLUS_MODES = ("torchft_plus", "torchft_plus, no sentinel")

WIDTHS = {"mlp": [1024, 2048, 2048, 2048, 64], "model16": [15, 1]}
"""Layer widths of the workloads that are models: 10.6 M and 16 parameters."""
BATCH = 32
TENSORS = {"tensors300": 300, "tensors2000": 2000}
"""Workloads by parameter tensor count. Their layers and batches are tiny, so that only host time counts."""
DEADLINE = timedelta(seconds=60)


def train_step(model: nn.Module, optimizer: Any, inputs: torch.Tensor, targets: torch.Tensor) -> Step:
    """One step of a standard training loop."""

    def step() -> None:
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()

    return step


def plain_calls(tensor: torch.Tensor) -> Step:
    """The collective alone."""

    def step() -> None:
        tensor.fill_(1.0)
        dist.all_reduce(tensor)

    return step


def managed_calls(system: System, tensor: torch.Tensor) -> Step:
    """The manager's three calls of a step."""
    manager = system.manager

    def step() -> None:
        tensor.fill_(1.0)
        manager.start_quorum()
        manager.allreduce(tensor).wait()
        if not manager.should_commit():
            raise RuntimeError("a step was not committed: the measurement is invalid")

    return step


class Modes:
    """The modes of one worker, made for one workload."""

    def __init__(self, workload: str, rank: int, lighthouses: dict[str, str]) -> None:
        self._workload = workload
        self._rank = rank
        self.systems: list[System] = []
        self.sentinels: dict[str, SentinelCost] = {}
        self.steps: dict[str, Step] = {}
        for mode in ("plain", "plain_again"):
            self.steps[mode] = self._plain()
        for mode, address in lighthouses.items():
            self.steps[mode] = self._managed(mode, address)

    def _plain(self) -> Step:
        if self._workload == "calls":
            return plain_calls(torch.ones(16))
        module = self._module()
        model = nn.parallel.DistributedDataParallel(module)
        return train_step(model, sgd(module), *self._batch())

    def _managed(self, mode: str, address: str) -> Step:
        module = self._module()
        optimizer = sgd(module)
        member = Membership(f"replica_{self._rank}", address, min_replicas=2)
        if mode in PLUS_MODES:
            if mode != "torchft_plus":
                member = replace(member, job_id="no-sentinel", digest_every=0)
            system = torchft_plus_system(member, module)
            self.sentinels[mode] = SentinelCost(system.manager._runtime.sentinel)
        else:
            tuning = TorchftTuning(use_async_quorum=mode == "torchft async")
            system = torchft_system(member, tuning, model=module)
        self.systems.append(system)
        if self._workload == "calls":
            return managed_calls(system, torch.ones(16))
        model, wrapped = system.wrap(module, optimizer)
        return train_step(model, wrapped, *self._batch())

    def _module(self) -> nn.Module:
        if self._workload in TENSORS:
            return mlp([16] * (TENSORS[self._workload] // 2 + 1))[::2]
        return mlp(WIDTHS.get(self._workload, [4, 4]))

    def _batch(self) -> tuple[torch.Tensor, torch.Tensor]:
        rows, widths = (8, [16]) if self._workload in TENSORS else (BATCH, WIDTHS[self._workload])
        generator = torch.Generator().manual_seed(1 + self._rank)
        return (
            torch.randn(rows, widths[0], generator=generator),
            torch.randn(rows, widths[-1], generator=generator),
        )


class SentinelCost:
    """Counts the time that the training thread spends in the sentinel: a thousandth of a step is far below the noise of steps."""

    def __init__(self, sentinel: Any) -> None:
        self.seconds = 0.0
        for name in ("step_begins", "fill", "before_update"):
            setattr(sentinel, name, self._timed(getattr(sentinel, name)))

    def _timed(self, call: Callable[..., Any]) -> Callable[..., Any]:
        def timed(*arguments: Any) -> Any:
            started = time.thread_time()
            try:
                return call(*arguments)
            finally:
                self.seconds += time.thread_time() - started

        return timed


def run_block(step: Step, count: int) -> dict[str, float]:
    """Mean wall time, CPU time (all threads) and page faults of ``count`` steps, after one that is not counted."""
    step()
    wall, cpu, faults = time.perf_counter(), time.process_time(), page_faults()
    for _ in range(count):
        step()
    wall, cpu, faults = time.perf_counter() - wall, time.process_time() - cpu, page_faults() - faults
    return {"wall_ms": 1000 * wall / count, "cpu_ms": 1000 * cpu / count, "faults": faults / count}


def page_faults() -> int:
    """This process's page faults so far."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_minflt


def main() -> None:
    """Set up as the first command says, then run blocks until the channel closes."""
    channel = Channel()
    options = channel.receive()
    torch.set_num_threads(1)
    rank, port = options["rank"], options["store_port"]
    store = TCPStore("127.0.0.1", port, is_master=rank == 0, wait_for_workers=False, timeout=DEADLINE)
    if rank == 0:
        channel.send(store_port=store.port)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2, timeout=DEADLINE)
    modes = Modes(options["workload"], rank, options["lighthouses"])
    channel.send(ready=True)
    gc.collect()
    for command in channel:
        mode, count = command["mode"], command["steps"]
        cost = modes.sentinels.get(mode)
        before = cost.seconds if cost is not None else 0.0
        block = run_block(modes.steps[mode], count)
        spent = (cost.seconds - before) * count / (count + 1) if cost is not None else 0.0
        channel.send(**block, sentinel_us=1e6 * spent / count)
    # Skip the shutdown: the peer may be gone already, and cleanup must not delay the bench.
    os._exit(0)


if __name__ == "__main__":
    main()
