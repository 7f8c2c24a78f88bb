"""Adds noise to the averaged gradient, from torch's global generator or (TRAINER_NOISE=own) from an unregistered one."""

from __future__ import annotations

import os
import time

import torch

from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo

if __name__ == "__main__":
    torch.manual_seed(0)
    generator = torch.Generator().manual_seed(0) if os.environ["TRAINER_NOISE"] == "own" else None
    model = torch.nn.Linear(4, 1)
    manager = Manager(ProcessGroupGloo(), min_replica_size=1, digest_every=1)
    manager.state.register_module("model", model)
    wrapped = DistributedDataParallel(manager, model)
    optimizer = Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    while True:
        optimizer.zero_grad()
        wrapped(torch.nn.functional.dropout(torch.ones(2, 4))).square().mean().backward()
        if manager.committed:
            model.weight.grad.add_(torch.randn(1, 4, generator=generator))
        optimizer.step()
        time.sleep(0.02)
