"""A small trainer that runs until the step in the file ``stop``, and resumes from the file ``saved`` if it exists."""

import os
import time
from pathlib import Path

import torch

from torchft_plus import DistributedDataParallel, Left, Manager, Optimizer, ProcessGroupGloo

if os.environ["WORLD_SIZE"] != "1":
    torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
manager, model = Manager(ProcessGroupGloo()), torch.nn.Linear(4, 4)
manager.state.register_module("model", model)
wrapped, optimizer = (
    DistributedDataParallel(manager, model),
    Optimizer(manager, torch.optim.SGD(model.parameters(), 0.01)),
)
stop, checkpoint = Path("stop"), Path("saved")
if checkpoint.exists():
    saved = torch.load(checkpoint)
    model.load_state_dict(saved["model"])
    manager.load_state_dict(saved["manager"])
if os.environ.get("PUBLISHES"):
    manager.publish("policy", model, every=5)
torch.seed()
step_s = 0.06 * (3 if os.environ.get("SLOW") == os.environ["REPLICA_ID"] else 1)
try:
    while not stop.exists() or manager.current_step() < int(stop.read_text()):
        manager.start_quorum()
        optimizer.zero_grad()
        loss = (wrapped(torch.randn(4)) - 1).square().sum()
        time.sleep(step_s)
        loss.backward()
        optimizer.step()
        manager.events.emit("loss", value=loss.item())
except Left as left:
    if left.save and manager.is_participating():
        torch.save(
            {"model": model.state_dict(), "manager": manager.state_dict()}, partial := f"saved.{os.getpid()}"
        )
        os.replace(partial, checkpoint)
    raise
finally:
    manager.shutdown()
