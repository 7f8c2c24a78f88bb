"""A script with a constant batch that hangs on request, and the same training in plain torch.

The file "hang-PLACE-RANK" in the run folder makes the first such rank that reaches PLACE hang in ``hang_in_PLACE``.
TRAINER_FSDP=1 shards the model, and TRAINER_DEVICE=cuda needs the fake CUDA.
"""

from __future__ import annotations

import ctypes
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor

import torchft_plus as ft

MICROBATCHES, SAVE_EVERY = 2, 5


def build() -> nn.Module:
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 16), nn.Tanh(), nn.Linear(16, 2)).double()


def optimizer_of(model: nn.Module) -> torch.optim.Optimizer:
    return torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)


def rows_of(microbatch: int, position: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(1_000_003 * microbatch + position)
    return torch.randn(4, 7, generator=generator, dtype=torch.float64)


def summed_loss(model: nn.Module, rows: torch.Tensor) -> torch.Tensor:
    return (model(rows[:, :5]) - rows[:, 5:]).square().sum()


def by_torch_alone(steps: int) -> list[torch.Tensor]:
    optimizer = optimizer_of(model := build())
    for step in range(steps):
        rows = torch.cat([rows_of(microbatch, step) for microbatch in range(MICROBATCHES)])
        optimizer.zero_grad()
        (summed_loss(model, rows) / len(rows)).backward()
        optimizer.step()
    return [one.detach() for one in model.parameters()]


def hang_in_loader() -> None:
    os.read(os.pipe()[0], 1)


def hang_in_gil() -> None:
    ctypes.PyDLL(None).pause()


def hang_in_collective(group: dist.ProcessGroup) -> None:
    dist.all_reduce(torch.ones(1), group=group)  # No other rank makes this call.


def hang_in_save() -> None:
    time.sleep(3_600)


def hang_in_kernel() -> None:
    from fake_cuda.control import Fake

    with Fake().holding(torch.cuda.current_stream().cuda_stream):
        torch.ones(1, device="cuda").item()


def main() -> None:
    folder, rank = Path(os.environ["TORCHFT_PLUS_EVENTS"]).parent, int(os.environ["RANK"])
    device, ranks = os.environ.get("TRAINER_DEVICE", "cpu"), int(os.environ["WORLD_SIZE"])

    def reach(place: str, *arguments: object) -> None:
        try:
            (folder / f"hang-{place}-{rank}").rename(
                folder / f"hung-{place}-{rank}-{os.environ['REPLICA_ID']}"
            )
        except FileNotFoundError:
            return
        globals()[f"hang_in_{place}"](*arguments)

    def load(microbatch: int, position: int) -> torch.Tensor:
        reach("loader")
        return rows_of(microbatch, position).chunk(ranks)[rank].to(device)

    def backward(rows: torch.Tensor, count: float) -> torch.Tensor:
        time.sleep(0.05)
        reach("collective", unused)
        (loss := summed_loss(model, rows) / count).backward()
        return loss

    def in_forward(*_: object) -> None:
        for place in ("gil", "kernel"):
            reach(place)

    def on_open(event: str, arguments: tuple[object, ...]) -> None:
        if (
            event == "open"
            and str(arguments[0]).startswith(f"{folder}/checkpoints/")
            and manager.current_step()
        ):
            reach("save")

    if device == "cuda":
        torch.cuda.set_device(rank)
    dist.init_process_group("nccl" if device == "cuda" else "gloo")
    unused, model = dist.new_group(backend="gloo"), build().to(device)
    model[2].register_forward_pre_hook(in_forward)
    if os.environ.get("TRAINER_FSDP") == "1":
        fully_shard(model, mesh=init_device_mesh(device, (ranks,)))
    optimizer = optimizer_of(model)
    manager = ft.Manager(ft.ProcessGroupNCCL() if device == "cuda" else ft.ProcessGroupGloo())
    manager.state.register_module("model", model)
    manager.state.register_optimizer("optimizer", optimizer)
    batch = ft.ConstantBatch(
        manager,
        model,
        MICROBATCHES,
        load=load,
        count=lambda all_: sum(map(len, all_)),
        backward=backward,
        per_rank=True,
    )
    sys.addaudithook(on_open)
    try:
        while True:
            plan = manager.start_step()
            optimizer.zero_grad()
            if batch.run(plan).applied:
                manager.record_or_step([optimizer], optimizer.step)
                if manager.current_step() % SAVE_EVERY == 0:
                    manager.save_checkpoint(folder / "checkpoints", keep=2)
    finally:
        shards = [
            (one.to_local() if isinstance(one, DTensor) else one).detach().cpu() for one in model.parameters()
        ]
        torch.save((manager.current_step(), shards), folder / f"{manager.replica_id()}.{rank}.pt")
        manager.shutdown()


if __name__ == "__main__":
    main()
