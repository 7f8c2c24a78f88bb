"""One rank of a short run. TRAINER_END names a race to force after the last step, once the group "a" has left:

builds   call ``shutdown`` while building the next quorum's communicator
absent   take part in that quorum, but never arrive at its build
slow     be inside ``shutdown``, before leaving, when the old quorum ends
"""

import os
import threading
import time
from pathlib import Path

import torch

import torchft_plus as ft
from torchft_plus.core.communicators.errors import CommunicatorError
from torchft_plus.core.communicators.gloo import GlooBackend

out, end, name = Path(os.environ["TRAINER_OUT"]), os.environ.get("TRAINER_END"), os.environ["REPLICA_ID"]


def wait_for(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def create(backend, spec, create=GlooBackend.create):
    if spec.world_size == 2 and end == "absent":
        assert spec.cancelled.wait(60)
        raise CommunicatorError("this group has left")
    if spec.world_size == 2:
        threading.Timer(0.2, (out / "building").touch).start()
    return create(backend, spec)


if end in ("builds", "absent"):
    GlooBackend.create = create
torch.manual_seed(0)
model = torch.nn.Linear(4, 2)
manager, inner = ft.Manager(ft.ProcessGroupGloo()), torch.optim.SGD(model.parameters(), lr=0.01)
manager.state.register_module("model", model)
wrapped, optimizer = ft.DistributedDataParallel(manager, model), ft.Optimizer(manager, inner)
while manager.current_step() < 3:
    optimizer.zero_grad()
    wrapped(torch.full((4,), ord(name) / 100)).square().sum().backward()
    optimizer.step()

if end in ("builds", "absent"):
    wait_for((out / "building").exists)
elif end == "slow":

    def slow_digest(head):
        (out / f"{name}.digesting").touch()
        wait_for(lambda: any("fenced" in line for line in manager.decision_log()))
        time.sleep(0.5)

    manager._runtime.sentinel.whole = slow_digest
elif end == "after_slow":
    wait_for(lambda: len(list(out.glob("*.digesting"))) == 2)
manager.shutdown()
