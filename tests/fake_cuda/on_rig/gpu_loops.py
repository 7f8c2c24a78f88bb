"""Several kinds of training loop (``TRAINER_LOOP``), on their own stream, on a small GPU whose kernels run late."""

from __future__ import annotations

import logging
import os
from contextlib import nullcontext

import torch
from fake_cuda.control import Fake
from torch import nn

import torchft_plus as ft


def main(loop: str) -> None:
    logging.basicConfig(level=logging.INFO)
    fake = Fake()
    fake["jitter_us"], fake["memory_mb"] = 200, 4_000
    torch.cuda.set_device(gpu := 1 + "ab".index(os.environ["REPLICA_ID"]))
    torch.cuda.set_stream(torch.cuda.Stream())
    torch.empty(3_700 << 20, dtype=torch.uint8, device="cuda")  # No headroom is left for a version.
    torch.manual_seed(gpu)
    model = nn.Sequential(
        nn.Linear(8, 16), nn.BatchNorm1d(16) if loop == "scaler" else nn.Tanh(), nn.Linear(16, 1)
    ).cuda()
    manager = ft.Manager(ft.ProcessGroupNCCL(), digest_every=1)
    optimizer = torch.optim.AdamW(model.parameters(), fused=loop == "by hand")
    scaler, wrapped, context = torch.amp.GradScaler(enabled=loop == "scaler"), model, nullcontext()
    if loop == "diloco":
        context = ft.DiLoCo(
            manager,
            [model],
            optimizer,
            torch.optim.SGD(model.parameters(), 0.7, 0.9),
            2,
            should_quantize=True,
        )
    else:
        manager.state.register_module("model", model)
        optimizer = ft.Optimizer(manager, optimizer)
    if loop == "scaler":
        manager.state.register_values("scaler", scaler.state_dict, scaler.load_state_dict)
        wrapped = ft.DistributedDataParallel(manager, model)
    elif loop == "torch ddp":
        group = ft.ManagedProcessGroup(manager)
        wrapped = nn.parallel.DistributedDataParallel(
            model, process_group=group, init_sync=False, find_unused_parameters=True
        )
    with context:
        while True:
            optimizer.zero_grad()
            with torch.autocast("cuda", enabled=loop == "scaler"):
                loss = wrapped(torch.randn(4, 8, device="cuda")).square().mean()
            scaler.scale(loss).backward()
            for parameter in model.parameters() if loop == "by hand" else ():
                manager.allreduce(parameter.grad).wait()
            scaler.unscale_(optimizer)
            nn.utils.clip_grad_norm_(model.parameters(), 1.0)
            scaler.step(optimizer)
            scaler.update()
            manager.events.emit("fake", gpu=gpu, contexts=fake["contexts"], loss=loss.item())


if __name__ == "__main__":
    main(os.environ["TRAINER_LOOP"])
