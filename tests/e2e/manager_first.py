"""A script that creates its Manager before it chooses a device or initializes torch.distributed, if it does so at all.

Usage: manager_first.py FOLDER GROUPS [--init] [--gpu] [--nccl] [--no-set-device]
"""

import logging
import os
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

STEPS = 5


def build():
    torch.manual_seed(0)
    return nn.Linear(4, 1, dtype=torch.float64)


def batch(step, data_rank):
    return torch.randn(
        8, 4, dtype=torch.float64, generator=torch.Generator().manual_seed(100 * step + data_rank)
    )


def expected(data_ranks):
    """Return the weights that one plain process computes from the batches of all ranks."""
    model = build()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for step in range(STEPS):
        optimizer.zero_grad()
        model(torch.cat([batch(step, rank) for rank in range(data_ranks)])).square().mean().backward()
        optimizer.step()
    return model.state_dict()


def assert_trained(folder, data_ranks):
    for rank in range(data_ranks):
        torch.testing.assert_close(torch.load(Path(folder, f"{rank}.pt")), expected(data_ranks))


def main(folder, groups, *flags):
    import torchft_plus as ft

    logging.basicConfig(level=logging.INFO)
    manager = ft.Manager(ft.ProcessGroupNCCL() if "--nccl" in flags else None, min_replica_size=int(groups))
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if "--gpu" in flags else torch.device("cpu")
    if "--gpu" in flags and "--no-set-device" not in flags:
        torch.cuda.set_device(device)
    if "--init" in flags:
        dist.init_process_group("nccl" if "--gpu" in flags else "gloo")
        ranks = torch.ones((), device=device)
        dist.all_reduce(ranks)
        assert ranks == dist.get_world_size()
    model = build().to(device)
    model, optimizer = ft.prepare(manager, model, torch.optim.SGD(model.parameters(), lr=0.1))
    for step in manager.steps(STEPS):
        optimizer.zero_grad()
        model(batch(step, manager.data_rank()).to(device)).square().mean().backward()
        optimizer.step()
    state = {name: tensor.cpu() for name, tensor in model.module.state_dict().items()}
    torch.save(state, Path(folder, f"{manager.data_rank()}.pt"))
    manager.shutdown()
    if "--init" in flags:
        dist.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
