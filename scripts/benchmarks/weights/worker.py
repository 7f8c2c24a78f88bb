"""A learner or a reader of ``bench weights``. The first command says which, and each later one names a method."""

from __future__ import annotations

import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from benchmarks.harness.channel import Channel
from benchmarks.state.memory import PeakMemory
from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo, WeightReader

TENSORS = 64
MARK_EVERY = 1 << 14
"""Values at this stride hold the step, to detect a mix of versions."""


class Side:
    def __init__(self, size_mb: int) -> None:
        self.flat = torch.ones(size_mb * 1_000_000 // 4)
        self.tensors = {f"layer{index}": one for index, one in enumerate(self.flat.chunk(TENSORS))}
        self.marks = self.flat[::MARK_EVERY]
        self.peak = PeakMemory()

    def connect(self, port: int, rank: int) -> dict[str, Any]:
        store = dist.TCPStore("127.0.0.1", port, is_master=False)
        self.gloo = dist.ProcessGroupGloo(store, rank, 2, timedelta(seconds=60))
        return {}

    def broadcast(self) -> dict[str, Any]:
        self.gloo.barrier().wait()
        began_s = time.perf_counter()
        self.gloo.broadcast(self.flat, 0).wait()
        return {"seconds": time.perf_counter() - began_s}

    def memory(self) -> dict[str, Any]:
        return {"copies": self.peak.extra_bytes() / self.flat.nbytes}


class Learner(Side):
    def __init__(self, size_mb: int) -> None:
        super().__init__(size_mb)
        torch.manual_seed(0)
        self.manager, model = Manager(ProcessGroupGloo(), min_replica_size=2), torch.nn.Linear(64, 64)
        self.model = DistributedDataParallel(self.manager, model)
        self.optimizer = Optimizer(self.manager, torch.optim.SGD(model.parameters(), lr=0.01))
        self.weights = self.manager.publish("policy", self.tensors, every=None)
        self.step(0.0)
        self.peak = PeakMemory()

    def step(self, step_s: float) -> None:
        self.optimizer.zero_grad()
        loss = self.model(torch.ones(4, 64)).square().mean()
        time.sleep(step_s)
        loss.backward()
        self.optimizer.step()

    def train(self, versions: int, every: int, step_s: float) -> dict[str, Any]:
        began_s, publish_s = time.perf_counter(), []
        for _ in range(versions):
            self.marks.fill_(self.manager.current_step())
            before_s = time.perf_counter()
            assert self.weights.publish()
            publish_s.append(time.perf_counter() - before_s)
            for _ in range(every):
                self.step(step_s)
        return {"step_s": (time.perf_counter() - began_s) / (versions * every), "publish_s": max(publish_s)}

    def status(self) -> dict[str, Any]:
        return {"step": self.manager.current_step(), "sent_bytes": self.weights.sent_bytes}


class Reader(Side):
    def __init__(self, size_mb: int) -> None:
        super().__init__(size_mb)
        self.reader = WeightReader("policy", self.tensors)

    def follow(self, first: int, last: int) -> dict[str, Any]:
        mixed, began_s = 0, time.perf_counter()
        while True:
            version, seconds = self.reader.update(60, at_least=first), time.perf_counter() - began_s
            assert version is not None
            mixed += not bool((self.marks == version.step).all())
            if version.step >= last:
                return {"mixed": mixed, "seconds": seconds}

    def download(self) -> dict[str, Any]:
        began_s = time.perf_counter()
        next(self.reader.stream(60))
        return {"seconds": time.perf_counter() - began_s}


def main() -> None:
    channel = Channel()
    setup = channel.receive()
    side = {"learner": Learner, "reader": Reader}[setup["role"]](setup["size_mb"])
    channel.send()
    for command in channel:
        channel.send(**getattr(side, command.pop("do"))(**command))


if __name__ == "__main__":
    main()
