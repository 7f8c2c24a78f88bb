"""A worker so small that sixteen fit on two cores, as a target for ``chaos``.

    torchft-plus chaos configs/experiment.toml --launch.replicas 3

A student network learns a fixed teacher. STEPS, SYNC_EVERY and STEP_S come from the environment.
"""

from __future__ import annotations

import contextlib
import os
import time

import torch
from torch import nn

from torchft_plus import DiLoCo, DistributedDataParallel, Manager, Optimizer

STEPS = int(os.environ.get("STEPS", "1000000"))
SYNC_EVERY = int(os.environ.get("SYNC_EVERY", "1"))
STEP_S = float(os.environ.get("STEP_S", "0.05"))
"""A wait in each step, which stands for the accelerator."""


def network(seed: int) -> nn.Module:
    torch.manual_seed(seed)
    return nn.Sequential(nn.Linear(16, 64), nn.Tanh(), nn.Linear(64, 4))


def main() -> None:
    torch.set_num_threads(1)
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        torch.distributed.init_process_group("gloo")
    teacher, model, held_out = network(1).requires_grad_(False), network(0), torch.randn(256, 16)
    manager = Manager(digest_every=1)
    inner = torch.optim.AdamW(model.parameters(), lr=3e-3)
    if SYNC_EVERY == 1:
        manager.state.register_module("model", model)
        trained, optimizer = DistributedDataParallel(manager, model), Optimizer(manager, inner)
        windows = contextlib.nullcontext()
    else:
        outer = torch.optim.SGD(model.parameters(), lr=0.7, momentum=0.5, nesterov=True)
        trained, optimizer, windows = model, inner, DiLoCo(manager, [model], inner, outer, SYNC_EVERY)
    torch.seed()  # Each incarnation of each group draws its own batches.
    with windows:
        while (step := manager.current_step()) < STEPS // SYNC_EVERY:
            optimizer.zero_grad()
            inputs = 2 * torch.randn(8, 16)
            (trained(inputs) - teacher(inputs)).square().mean().backward()
            time.sleep(STEP_S)
            optimizer.step()
            if manager.current_step() > step and manager.participating_rank() == 0:
                with torch.no_grad():
                    loss = (model(2 * held_out) - teacher(2 * held_out)).square().mean()
                manager.events.emit("loss", value=float(loss))  # The page and the report plot it.
    manager.shutdown()


if __name__ == "__main__":
    main()
