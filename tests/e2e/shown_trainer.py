"""A training loop on the low-level calls that copies the averages out before the vote. One rank of one replica group.

Environment: what Manager reads, and TRAINER_LOOK (how it reads results: whole, parts, futures, early, poll or ddp),
TRAINER_STEP_MS (sleep in each step), TRAINER_TIMEOUT_MS. With more than one rank the ranks meet in a collective of their
own after every few results.
"""

from __future__ import annotations

import logging
import os
import sys
import time
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import nn

from torchft_plus import Manager, Optimizer, ProcessGroupGloo
from torchft_plus.scripting.torchft_api.process_group import ProcessGroupDummy

PARTS = 40


def flat_gradient(model: nn.Module) -> torch.Tensor:
    return torch.cat([p.grad.reshape(-1) for p in model.parameters() if p.grad is not None])


def copy_back(model: nn.Module, flat: torch.Tensor) -> None:
    at = 0
    for parameter in model.parameters():
        assert parameter.grad is not None
        parameter.grad.copy_(flat[at : at + parameter.numel()].view_as(parameter))
        at += parameter.numel()


def whole(manager: Manager, flat: torch.Tensor) -> torch.Tensor:
    manager.allreduce(flat).wait()
    return flat.clone()


def parts(manager: Manager, flat: torch.Tensor) -> torch.Tensor:
    """Reduce the parts one by one, copying each before the next starts."""
    copies: list[torch.Tensor] = []
    for index, part in enumerate(flat.chunk(PARTS)):
        manager.allreduce(part).wait()
        copies.append(part.clone())
        if index % 7 == 3:
            meet()
    return torch.cat(copies)


def futures(manager: Manager, flat: torch.Tensor) -> torch.Tensor:
    copies = [manager.allreduce(part).get_future().then(copy_of) for part in flat.chunk(4)]
    return torch.cat([copy.wait() for copy in copies])


def copy_of(future: Any) -> torch.Tensor:
    return future.value()[0].clone()


def early(manager: Manager, flat: torch.Tensor) -> torch.Tensor:
    """Wait only 2 ms, and continue with whatever the tensor holds."""
    copies: list[torch.Tensor] = []
    for part in flat.chunk(4):
        manager.allreduce(part).wait(timedelta(milliseconds=2))
        copies.append(part.clone())
    return torch.cat(copies)


def poll(manager: Manager, flat: torch.Tensor) -> torch.Tensor:
    """Poll the work, and read the tensor once it is done, as torch allows."""
    works = [(manager.allreduce(part), part) for part in flat.chunk(4)]
    copies: list[torch.Tensor] = []
    for work, part in works:
        while not work.is_done():
            time.sleep(0.0005)
        copies.append(part.clone())
    return torch.cat(copies)


def meet() -> None:
    if dist.is_initialized():
        dist.barrier()


LOOKS = {"whole": whole, "parts": parts, "futures": futures, "early": early, "poll": poll}


def wrap(manager: Manager, model: nn.Module) -> nn.Module:
    """torch's own DistributedDataParallel with a hook, as torchft's wraps it: it waits for the futures in C++, and copies the
    averages into ``.grad`` at the end of the backward. Its own group is a dummy: what it broadcasts is the same everywhere."""
    wrapped = nn.parallel.DistributedDataParallel(
        model,
        process_group=ProcessGroupDummy(0, 1),
        init_sync=False,
        bucket_cap_mb=0.01,
        # It then never rebuilds its buckets, which would differ in a restarted group.
        find_unused_parameters=True,
    )

    def average(state, bucket):  # torch inspects annotations, and refuses them as strings
        return state.allreduce(bucket.buffer()).get_future().then(lambda done: done.value()[0])

    wrapped.register_comm_hook(manager, average)
    return wrapped


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s.%(msecs)03d %(message)s", datefmt="%H:%M:%S")
    torch.set_num_threads(1)
    torch.manual_seed(0)
    look = os.environ["TRAINER_LOOK"]
    model = nn.Sequential(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU(), nn.Linear(128, 1))
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    manager = Manager(
        ProcessGroupGloo(),
        timeout=timedelta(milliseconds=int(os.environ.get("TRAINER_TIMEOUT_MS", "20000"))),
        digest_every=1,
    )
    manager.state.register_module("model", model)
    optimizer = Optimizer(manager, torch.optim.Adam(model.parameters(), lr=1e-3))
    wrapped = wrap(manager, model) if look == "ddp" else model
    seed, turn = sum(manager.replica_id().encode()), 0
    while True:
        optimizer.zero_grad()
        time.sleep(int(os.environ.get("TRAINER_STEP_MS", "10")) / 1000)
        turn += 1
        batch = torch.randn(8, 16, generator=torch.Generator().manual_seed(seed * 100_003 + turn))
        (wrapped(batch) - batch.sum(1, keepdim=True)).square().mean().backward()
        if look != "ddp":
            copy_back(model, LOOKS[look](manager, flat_gradient(model)))
        optimizer.step()


if __name__ == "__main__":
    sys.exit(main())
