"""A plain loop in which one sample of step 7 meets FAULT. Its only argument is a folder for the output."""

import os
import signal
import sys
import time
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.utils.data import DataLoader

import torchft_plus as ft

OUT, FAULT = Path(sys.argv[1]), os.environ["FAULT"]


def read_sample():
    if FAULT == "raise":
        raise KeyError("a bad sample")
    if FAULT == "outage":
        raise ConnectionError("the sample's server is down")
    if FAULT == "hang":
        time.sleep(1000)


if (OUT / "steps").exists() and FAULT == "refuse":
    raise ValueError(f"Output directory ({OUT.name}) already exists and is not empty.")
if (OUT / "steps").exists() and FAULT == "skip":
    sys.exit(0)
dist.init_process_group("gloo")
if FAULT == "hang":  # Only now, because the ranks may start further apart than this.
    dist.distributed_c10d._set_pg_timeout(timedelta(seconds=8))
manager = ft.Manager()
net = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(net.weight)
samples = DataLoader(torch.arange(20.0).reshape(-1, 1))
model, optimizer, loader = ft.prepare(
    manager, net, torch.optim.SGD(net.parameters(), 1), samples, batch="constant"
)
for step in loader.steps(10):
    for sample in step:
        if sample == 13:
            read_sample()
        model(sample).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
    with (OUT / "steps").open("a") as file:
        print(manager.current_step(), file=file)
    if FAULT in ("refuse", "skip") and manager.current_step() == 3 and manager.data_rank() == 1:
        os.kill(os.getpid(), signal.SIGKILL)
    while FAULT in ("refuse", "skip") and manager.current_step() == 5:
        if "will not be restarted" in (OUT / "console").read_text():
            break
        time.sleep(0.1)
if manager.is_writer():
    (OUT / "weight").write_text(str(net.weight.item()))
manager.shutdown()
