"""A plain training loop whose memory can be damaged, for tests of the sentinel. One rank of one replica group.

Environment: what Manager reads, and TRAINER_STEP_MS, TRAINER_TIMEOUT_MS, TRAINER_STATE_MB, TRAINER_WIDTH as in
``trainer.py``; TRAINER_DIGEST_EVERY, TRAINER_ON_DIVERGENCE, TRAINER_FSDP; TRAINER_LR_ONCE:
the script sets the learning rate at step 5; TRAINER_FLIP: SIGUSR1 flips one bit of
"parameter", "moment" or "buffer" at any point of the training thread; TRAINER_OWN_TENSOR (1: each group begins with its
own table, which is never averaged), TRAINER_STEPS.
"""

from __future__ import annotations

import os
import signal
import sys
import time
from datetime import timedelta
from functools import partial
from types import FrameType

import torch
import torch.distributed as dist
from torch import nn
from trainer import build_model, setting, shard

from torchft_plus import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo
from torchft_plus.core.manager.control.system import SYSTEM


def flip(tensor: torch.Tensor) -> None:
    """Flip one bit of one element, like a cosmic ray: no version counter changes."""
    local = tensor.to_local() if hasattr(tensor, "to_local") else tensor
    words = local.detach().view(-1).view(torch.uint8).numpy()
    words[len(words) // 2] ^= 1 << 3


def main() -> None:
    torch.set_num_threads(1)
    fsdp = setting("FSDP", 0) == 1
    if int(os.environ.get("WORLD_SIZE", "1")) > 1:
        dist.init_process_group("gloo", timeout=timedelta(seconds=60))
    model = build_model(setting("WIDTH", 32))
    teacher = nn.BatchNorm1d(64)  # Its buffers are not averaged, unlike those of a wrapped model.
    if fsdp:
        shard(model)
    manager = Manager(
        ProcessGroupGloo(),
        min_replica_size=setting("MIN_REPLICAS", 1),
        timeout=timedelta(milliseconds=setting("TIMEOUT_MS", 20_000)),
        digest_every=setting("DIGEST_EVERY", 1),
        on_divergence="warn" if os.environ.get("TRAINER_ON_DIVERGENCE") == "warn" else "end",
    )
    manager.state.register_module("model", model)
    manager.state.register_module("teacher", teacher)
    wrapped = DistributedDataParallel(manager, model)
    inner = torch.optim.AdamW(model.parameters(), lr=0.01)
    optimizer = Optimizer(manager, inner)
    ballast = torch.zeros(setting("STATE_MB", 0) * 262_144)
    if len(ballast):  # The ballast must lengthen the download, although it is constant.
        SYSTEM.fetch_state = partial(SYSTEM.fetch_state, only_differing=False)
    manager.state.register_tensors("ballast", lambda: {"ballast": ballast}, advanced_by_optimizer=True)
    seed = sum(manager.replica_id().encode())
    own = torch.zeros(256)
    manager.state.register_tensors("own", lambda: {"own": own}, advanced_by_optimizer=True)

    def damage(signum: int, frame: FrameType | None) -> None:
        del signum, frame
        what = os.environ.get("TRAINER_FLIP", "parameter")
        weight = model[2].weight
        if what == "buffer":
            flip(teacher.running_var)
        elif what == "moment":
            flip(inner.state[weight]["exp_avg"])
        else:
            flip(weight)
        print(f"flipped a bit of a {what} at step {manager.current_step()}", file=sys.stderr, flush=True)

    signal.signal(signal.SIGUSR1, damage)
    lr_once = os.environ.get("TRAINER_LR_ONCE")
    while manager.current_step() < setting("STEPS", 1_000_000):
        if lr_once and manager.current_step() == 5:
            inner.param_groups[0]["lr"] = float(lr_once)
        optimizer.zero_grad()
        time.sleep(setting("STEP_MS", 20) / 1000)
        generator = torch.Generator().manual_seed(seed * 100_003 + manager.current_step())
        batch = torch.randn(8, 16, generator=generator)
        loss = (wrapped(batch) - batch.sum(1, keepdim=True)).square().mean()
        loss.backward()
        optimizer.step()
        if setting("OWN_TENSOR", 0):
            own.add_(seed)
    manager.shutdown()


if __name__ == "__main__":
    sys.exit(main())
