"""Muon on FSDP2, with an evaluation after each step. It raises if a forward that counts did not use the present weights."""

from __future__ import annotations

import time

import torch
import torch.distributed as dist
from torch import nn
from trainer import shard

from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo


def main() -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = nn.Sequential(
        nn.Linear(8, 16, bias=False), nn.Tanh(), nn.Sequential(nn.Linear(16, 2, bias=False))
    )
    shard(model)  # The last layer belongs to the root, which stays gathered after an evaluation.
    first, last = parameters = list(model.parameters())
    manager = Manager(ProcessGroupGloo(), min_replica_size=1, digest_every=1)
    manager.state.register_module("model", model)
    wrapped = DistributedDataParallel(manager, model)
    optimizer = Optimizer(manager, torch.optim.Muon(parameters, lr=0.05, ns_steps=1))
    while True:
        manager.start_quorum()
        optimizer.zero_grad()
        batch = torch.randn(4, 8)
        output = wrapped(batch)
        with torch.no_grad():
            expected = (batch @ first.full_tensor().T).tanh() @ last.full_tensor().T
        if manager.is_participating():
            torch.testing.assert_close(output.detach(), expected)
        (output - 1).square().mean().backward()
        optimizer.step()
        with torch.no_grad():
            model(batch)
        time.sleep(0.01)


if __name__ == "__main__":
    main()
