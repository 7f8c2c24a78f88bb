"""A regression whose result depends on every batch. It trains until the step in the file ``last_step``."""

import itertools
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import torchft_plus as ft
from torchft_plus.data import CommittedStream

ROWS = torch.randn(6_000, 5, generator=torch.Generator().manual_seed(1), dtype=torch.float64)


def build():
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 1).double()
    return model, torch.optim.SGD(model.parameters(), lr=0.002, momentum=0.9)


def loss_of(model, rows):
    return (model(rows[:, :4]) - rows[:, 4:]).square().mean()


def expected(steps, world_size):
    """Train in one process, on one row of each rank in each step."""
    model, optimizer = build()
    for rows in itertools.islice(itertools.cycle(ROWS.split(world_size)), steps):
        optimizer.zero_grad()
        loss_of(model, rows).backward()
        optimizer.step()
    return model.weight.detach()


def backward_passes(manager, model, optimizer):
    """Yield after each optimizer step."""
    size, rank = manager.data_world_size(), manager.data_rank()
    if os.environ["DATA"] == "stream":
        model, optimizer = ft.prepare(manager, model, optimizer)
        stream = CommittedStream(manager, ROWS[rank::size].split(1), epochs=None)
        manager.load_checkpoint("checkpoints")
        for rows in stream:
            optimizer.zero_grad()
            loss_of(model, rows).backward()
            optimizer.step()
            yield
    data = TensorDataset(ROWS)
    loader = DataLoader(data, sampler=DistributedSampler(data, size, rank, shuffle=False))
    # Balancing would leave a group without shards whenever the machine slows it down.
    model, optimizer, loader = ft.prepare(manager, model, optimizer, loader, batch="constant", balance=False)
    manager.load_checkpoint("checkpoints")
    for step in loader.steps(stop=10**9):
        optimizer.zero_grad()
        for (rows,) in step:
            loss_of(model, rows).backward()
        optimizer.step()
        yield


def main():
    dist.init_process_group("gloo")
    manager, (model, optimizer), last = ft.Manager(), build(), Path("last_step")
    try:
        for _ in backward_passes(manager, model, optimizer):
            time.sleep(0.05)
            if last.exists() and manager.current_step() >= int(last.read_text()):
                break
    except ft.GracefulExit as leaving:
        if leaving.save:
            manager.save_checkpoint("checkpoints")
        raise
    torch.save(
        (manager.current_step(), model.weight.detach()), f"{manager.replica_id()}.{dist.get_rank()}.pt"
    )
    manager.shutdown()


if __name__ == "__main__":
    main()
