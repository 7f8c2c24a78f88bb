"""A loop under ``surviving_rank.run``. The last rank of replica_1 raises once, and its exit then takes some seconds."""

import atexit
import os
import time
from pathlib import Path

import torch
import torch.distributed as dist

from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo
from torchft_plus.core.manager import surviving_rank
from torchft_plus.core.manager.surviving_rank import RESTART_ORDER_S

RAISED = Path(os.environ["TORCHFT_PLUS_EVENTS"]).with_name("raised")


def main() -> None:
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    manager = Manager(ProcessGroupGloo(), min_replica_size=2)
    model = DistributedDataParallel(manager, torch.nn.Linear(4, 1))
    optimizer = Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
    is_culprit = manager.replica_id() == "replica_1" and dist.get_rank() == dist.get_world_size() - 1
    while manager.current_step() < 8:
        optimizer.zero_grad()
        if is_culprit and manager.current_step() == 4 and not RAISED.exists():
            RAISED.touch()
            atexit.register(time.sleep, 1.5 * RESTART_ORDER_S)
            raise RuntimeError("a batch is broken")
        dist.barrier()
        model(torch.ones(4)).sum().backward()
        optimizer.step()
    manager.shutdown()


surviving_rank.run(main)
