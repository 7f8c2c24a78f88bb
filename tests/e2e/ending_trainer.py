"""One rank of a short run that writes how long ``shutdown`` took, and when it began, into TRAINER_OUT.

TRAINER_DILOCO=1 trains with DiLoCo. TRAINER_LINGER_MS passes between the last step and ``shutdown``. TRAINER_END names a
race to force after the last step, once the group "a" has left:

    builds   call ``shutdown`` while building the next quorum's communicator
    absent   take part in that quorum, but never arrive at its build
    slow     be inside ``shutdown``, before leaving, when the old quorum ends
"""

import os
import threading
import time
from pathlib import Path

import torch
import torch.distributed as dist

import torchft_plus as ft
from torchft_plus.communicators.errors import CommunicatorError
from torchft_plus.communicators.gloo import GlooBackend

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
if int(os.environ["WORLD_SIZE"]) > 1:
    dist.init_process_group("gloo")
    dist.fsdp.fully_shard(model, mesh=dist.init_device_mesh("cpu", (dist.get_world_size(),)))
manager, inner = ft.Manager(ft.ProcessGroupGloo()), torch.optim.SGD(model.parameters(), lr=0.01)


def train(module, optimizer):
    while manager.current_step() < 3:
        optimizer.zero_grad()
        module(torch.full((4,), ord(name) / 100)).square().sum().backward()
        optimizer.step()


if os.environ.get("TRAINER_DILOCO") == "1":
    with ft.DiLoCo(manager, [model], inner, [torch.optim.SGD(model.parameters(), lr=0.7)], sync_every=2):
        train(model, inner)
else:
    manager.state.register_module("model", model)
    train(ft.DistributedDataParallel(manager, model), ft.Optimizer(manager, inner))

time.sleep(int(os.environ.get("TRAINER_LINGER_MS", "0")) / 1000)
if end in ("builds", "absent"):
    wait_for((out / "building").exists)
elif end == "slow":

    def slow_digest(head):
        (out / f"{name}.digesting").touch()
        wait_for(lambda: any("fenced" in line for line in manager.story()))
        time.sleep(0.5)

    manager._runtime.sentinel.whole = slow_digest
elif end == "after_slow":
    wait_for(lambda: len(list(out.glob("*.digesting"))) == 2)
began = time.time()
manager.shutdown()
(out / f"{name}.{os.environ['RANK']}.shutdown").write_text(f"{began} {time.time() - began}")
if dist.is_initialized():
    dist.destroy_process_group()
