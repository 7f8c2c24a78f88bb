"""``two_jobs.py stock|ported TRAIT...``: a loop with dropout, augmentation, accumulation, clipping and a schedule."""

import random
import sys
import time

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader, Dataset, DistributedSampler

job, *traits = sys.argv[1:]
STEPS = 100_000
ACCUMULATE = 2


class Points(Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        point = torch.randn(4, generator=torch.Generator().manual_seed(index))
        return point + 0.1 * torch.randn(4) * random.random(), index % 3


def backward(step, points, labels):
    """``step`` counts from 1."""
    if "drops_a_sample" in traits and step == 10:
        points, labels = points[1:], labels[1:]
    if "shifts_labels" in traits and step >= 4:
        labels = (labels + 1) % 3
    with torch.autocast("cpu", enabled="bf16" in traits):
        logits = wrapped(points)
        loss = nn.functional.cross_entropy(logits, labels)
    (loss / ACCUMULATE).backward()


def update():
    nn.utils.clip_grad_norm_(model.parameters(), 0.05)
    optimizer.step()
    optimizer.zero_grad()
    scheduler.step()


def epochs(loader):
    for epoch in range(STEPS):
        loader.sampler.set_epoch(epoch)
        yield from loader


if "unseeded" not in traits:
    torch.manual_seed(0)
model = nn.Sequential(nn.Linear(4, 16), nn.Dropout(0.5), nn.Linear(16, 3))
optimizer = torch.optim.AdamW(model.parameters(), 0.01)
scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)
# This script has no main guard, so its workers must be forked.
workers = {"num_workers": 1, "multiprocessing_context": "fork"} if "workers" in traits else {}
if job == "stock":
    dist.init_process_group("gloo")
    wrapped = nn.parallel.DistributedDataParallel(model)
    batches = epochs(DataLoader(Points(), 2, sampler=DistributedSampler(Points()), **workers))
    for number in range(STEPS):
        for _ in range(ACCUMULATE):
            backward(number + 1, *next(batches))
        update()
    if dist.get_rank() == 0:
        torch.save(model.state_dict(), "model.pt")
    dist.destroy_process_group()
else:
    import torchft_plus as ft

    manager = ft.Manager()
    loader = DataLoader(Points(), 2, shuffle=True, **workers)
    wrapped, optimizer, loader, scheduler = ft.prepare(
        manager, model, optimizer, loader, scheduler, accumulate=ACCUMULATE
    )
    for step in loader.steps(STEPS):
        for batch in step:
            backward(step.number + 1, *batch)
        update()
        time.sleep(0.05)
    with manager.saving(last=True) as save:
        if save.is_writer:
            torch.save(model.state_dict(), "model.pt")
    manager.shutdown()
