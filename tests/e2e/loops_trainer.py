"""One rank of a loop whose steps begin elsewhere than at a leading ``zero_grad``: see ``test_loops``."""

from __future__ import annotations

import logging
import os
import time
from datetime import timedelta

import torch
from torch import nn

from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo


def main() -> None:
    logging.basicConfig(level=logging.INFO, format="%(asctime)s.%(msecs)03d %(message)s", datefmt="%H:%M:%S")
    torch.set_num_threads(1)
    loop = os.environ["TRAINER_LOOP"]
    torch.manual_seed(0)
    norm = nn.LayerNorm(32) if loop == "bypass" else nn.BatchNorm1d(32)
    model = nn.Sequential(nn.Linear(16, 32), norm, nn.ReLU(), nn.Linear(32, 1))
    manager = Manager(
        ProcessGroupGloo(),
        min_replica_size=1,
        timeout=timedelta(milliseconds=int(os.environ.get("TRAINER_TIMEOUT_MS", "20000"))),
        digest_every=1,
    )
    manager.state.register_module("model", model)
    wrapped = DistributedDataParallel(manager, model)
    # With "bypass" the wrapper is not called, so a step begins within its backward.
    called = model if loop == "bypass" else wrapped
    body = Optimizer(manager, torch.optim.AdamW(list(model[:3].parameters()), lr=0.05))
    head = Optimizer(manager, torch.optim.SGD(model[3].parameters(), lr=0.01, momentum=0.9))
    scheduler = torch.optim.lr_scheduler.ExponentialLR(body, 0.99)
    manager.state.register_values("scheduler", scheduler.state_dict, scheduler.load_state_dict)
    seed = sum(manager.replica_id().encode())
    while True:
        before = manager.current_step()
        time.sleep(0.02)
        batch = torch.randn(8, 16, generator=torch.Generator().manual_seed(seed * 100_003 + before))
        loss = (called(batch) - batch.sum(1, keepdim=True)).square().mean()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        if loop == "one steps seldom" and manager.current_step() % 3:
            head.zero_grad()
        else:
            head.step()
        body.step()
        body.zero_grad()
        head.zero_grad()
        if manager.committed:
            scheduler.step()  # after zero_grad: what a joiner reads at the boundary must contain it


if __name__ == "__main__":
    main()
