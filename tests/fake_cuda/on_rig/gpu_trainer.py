"""A rank on a fake GPU, beside torch's own NCCL group, that knows the right average of every step and plants faults.

Group i's gradient is 2^i times a pattern of the step. So an average times the contributors is the pattern times a number with
one bit for each of them; anything else ends the process. Orders come as a file with settings of the fake.
"""

from __future__ import annotations

import gc
import json
import logging
import math
import os
import threading
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from fake_cuda.control import Fake, act_as_rocm
from torch import nn
from torch.distributed.fsdp import fully_shard

from torchft_plus import (
    DistributedDataParallel,
    Manager,
    Optimizer,
    ProcessGroup,
    ProcessGroupGloo,
    ProcessGroupNCCL,
)
from torchft_plus.core.reduce.local_tensors import local_part

COUNTERS = (
    "contexts",
    "communicators",
    "blocked_calls",
    "helper_launches_on_default_stream",
    "init.reached",
    "shrink.reached",
    "grow.reached",
)


class Model(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.parts = nn.ParameterList(torch.zeros(rows, 16) for rows in (2, 2048, 6))

    def forward(self, pattern: torch.Tensor) -> torch.Tensor:
        return sum((part * pattern).sum() for part in self.parts)


def check_average(model: nn.Module, pattern: torch.Tensor, contributors: int) -> None:
    sums = torch.cat([local_part(one.grad).cpu() for one in model.parameters()]) * contributors / pattern
    bits = round(sums[0, 0].item())
    assert bits.bit_count() == contributors and (sums - bits).abs().max() < 1e-4, f"WRONG AVERAGE {sums}"


def take_orders(path: Path, fake: Fake, group: ProcessGroupNCCL, step: int) -> None:
    due_step, settings = json.loads(path.read_text()) if path.exists() else (math.inf, {})
    if step >= due_step:
        for name, value in settings.items():
            fake[name] = value
            if name == "abort_after_ms":
                threading.Timer(value / 1000, group.abort).start()
        path.unlink()


def main() -> None:
    gc.freeze()  # Walking over a forked heap would hold the GIL for longer than the short heartbeat limit.
    logging.basicConfig(level=logging.INFO, format="%(asctime)s.%(msecs)03d %(message)s", datefmt="%H:%M:%S")
    environment, fake = os.environ, Fake()
    name, rank, ranks = environment["REPLICA_ID"], int(environment["RANK"]), int(environment["WORLD_SIZE"])
    index, backend = "abcde".index(name), environment.get("TRAINER_BACKEND", "nccl")
    for setting, value in json.loads(environment.get("TRAINER_FAKE", "{}")).items():
        fake[setting] = value
    if fake["rocm"]:
        act_as_rocm()
    torch.cuda.set_device(gpu := 7 - index * ranks - rank)
    device = torch.device("cuda", gpu) if backend == "nccl" else torch.device("cpu")
    group = ProcessGroupNCCL() if backend == "nccl" else ProcessGroupGloo()
    if between_groups := environment.get("TRAINER_PROCESS_GROUP"):
        group = ProcessGroup(backend_name=between_groups)
    dist.init_process_group(
        backend, timeout=timedelta(seconds=200), device_id=device if backend == "nccl" else None
    )
    model = Model().to(device)
    if ranks > 1:
        fully_shard(model)
    manager = Manager(
        group, timeout=timedelta(milliseconds=int(environment["TRAINER_TIMEOUT_MS"])), digest_every=1
    )
    manager.state.register_module("model", model)
    wrapped = DistributedDataParallel(manager, model, bucket_cap_mb=0.05)
    optimizer = Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9))
    while True:
        take_orders(
            Path(environment["TORCHFT_PLUS_EVENTS"], f"{name}.{rank}.orders"),
            fake,
            group,
            manager.current_step(),
        )
        manager.start_step()
        model.zero_grad()
        time.sleep(0.05)
        dist.all_reduce(torch.ones(1, device=device))
        pattern = torch.arange(1.0, 17.0) + manager.current_step() % 7
        wrapped((2**index * pattern).to(device)).backward()
        if manager.should_commit():
            check_average(model, pattern, manager.last_outcome.contributors)
        optimizer.step()
        manager.events.emit("fake", gpu=gpu, **{counter: fake[counter] for counter in COUNTERS})


if __name__ == "__main__":
    main()
