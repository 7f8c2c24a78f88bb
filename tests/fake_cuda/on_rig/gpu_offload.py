"""``gpu_offload.py FOLDER``: FSDP2 with CPU offload, driven as the integrations of Trainer, Accelerate and Lightning do."""

import os
import signal
import sys
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import CPUOffloadPolicy, fully_shard
from torch.utils.data import DataLoader

from torchft_plus.integrations.common.job import Job

STEPS, RANKS, BATCH, KILL_AT = 10, 4, 2, 3
DATA = torch.randn(STEPS * RANKS * BATCH, 5, generator=torch.Generator().manual_seed(1))


def make_model():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(5, 7), nn.Tanh(), nn.Linear(7, 5))


def make_optimizer(model):
    return torch.optim.AdamW(model.parameters(), 0.01, eps=1e-3)


def loss_of(model, batch):
    return (model(batch) - batch).square().mean()


def main(folder):
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    model, job = make_model(), Job(None)
    for part in (model[0], model):
        fully_shard(part, offload_policy=CPUOffloadPolicy())
    wrapped, optimizer = job.wrap_model(model, sharded=True), job.wrap_optimizer(make_optimizer(model))
    job.wrap_loader(DataLoader(DATA, BATCH), batch="wait")
    for step in job.steps(STEPS):
        for batch in step:
            loss_of(wrapped, batch.cuda()).backward()
        optimizer.step()
        if job.manager.data_rank() == 0 and step.number == KILL_AT and not (folder / "killed").exists():
            (folder / "killed").touch()
            os.kill(os.getpid(), signal.SIGKILL)
    moments = [one["exp_avg"].to_local() for one in optimizer.state.values()]
    shards = [one.detach().to_local() for one in model.parameters()]
    torch.save({"shards": shards, "moments": moments}, folder / f"rank-{job.manager.data_rank()}.pt")
    job.finish()


if __name__ == "__main__":
    main(Path(sys.argv[1]))
