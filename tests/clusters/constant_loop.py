"""``constant_loop.py FOLDER`` trains until the step in FOLDER/stop. Under torchrun it is the stock job, in plain torch.

It computes in float64 and never converges, so one lost or repeated batch shows in the final weights.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

FOLDER = Path(sys.argv[1])
HOARD = []


def is_last(step):
    return (FOLDER / "stop").exists() and step >= int((FOLDER / "stop").read_text())


def slow_fsync(descriptor, fsync=os.fsync):
    while (FOLDER / "slow storage").exists():
        time.sleep(0.1)
    fsync(descriptor)


def inject_faults():
    """Fail if the working directory, which belongs to one pod, has the file "broken". Take 4 GiB once for "leak"."""
    assert not os.path.exists("broken"), "this host is broken"
    if os.path.exists("leak"):
        os.remove("leak")
        HOARD.extend(b"x" * 2**24 for _ in range(256))


def stock(model, optimizer, loader):
    replicated = torch.nn.parallel.DistributedDataParallel(model)
    for step, (inputs, targets) in enumerate(loader, 1):
        optimizer.zero_grad()
        (replicated(inputs) - targets).square().mean().backward()
        optimizer.step()
        if is_last(step):
            break
    if dist.get_rank() == 0:
        torch.save(model.state_dict(), FOLDER / "stock.pt")


def ours(model, optimizer, loader):
    import torchft_plus as ft

    os.fsync = slow_fsync
    manager = ft.Manager()
    replicated, optimizer, loader = ft.prepare(manager, model, optimizer, loader, batch="constant")
    manager.load_checkpoint(FOLDER / "checkpoints")
    for step in loader.steps():
        optimizer.zero_grad()
        time.sleep(0.3)
        for inputs, targets in step:
            (replicated(inputs) - targets).square().mean().backward()
        optimizer.step()
        print(f"the loop has done step {step.number + 1}", flush=True)
        inject_faults()
        if is_last(step.number + 1):
            break
        if (step.number + 1) % 50 == 0:
            manager.save_checkpoint(FOLDER / "checkpoints")
    with manager.saving(last=True) as save:
        if save.is_writer:
            torch.save(model.state_dict(), "outputs/ours.pt")
    manager.shutdown()


dist.init_process_group("gloo")
torch.set_default_dtype(torch.float64)
torch.manual_seed(0)
data = TensorDataset(torch.randn(50_000, 8), torch.randn(50_000, 2))
linear = torch.nn.Linear(8, 2)
train = ours if "REPLICA_ID" in os.environ else stock
train(
    linear,
    torch.optim.SGD(linear.parameters(), 1e-4, momentum=0.5),
    DataLoader(data, 2, sampler=DistributedSampler(data)),
)
dist.destroy_process_group()
