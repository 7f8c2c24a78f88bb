"""One replica group of ``bench saving``. It sends a line for each window of steps: ``mode``, ``steps_s`` and ``writes_s``."""

from __future__ import annotations

import os
import time
from statistics import median

import torch

from benchmarks.harness.channel import Channel
from benchmarks.systems.managers import Membership, mlp, torchft_plus_manager
from torchft_plus import prepare

WIDTHS = [16, 32, 1]


class SlowDisk:
    """Makes the sync of a checkpoint's file take ``delay_s``."""

    def __init__(self) -> None:
        self.delay_s = 0.0
        self.writes_s: list[float] = []
        self._fsync, os.fsync = os.fsync, self._slow_fsync

    def _slow_fsync(self, descriptor: int) -> None:
        if ".safetensors" in os.readlink(f"/proc/self/fd/{descriptor}"):
            time.sleep(self.delay_s)
            self.writes_s.append(self.delay_s)
        self._fsync(descriptor)


def main() -> None:
    """Train one window for each of ``modes``. A window begins with its save."""
    channel, disk = Channel(), SlowDisk()
    options = channel.receive()
    channel.end_with_bench()
    torch.set_num_threads(1)
    manager = torchft_plus_manager(Membership(options["replica_id"], options["lighthouse"], min_replicas=2))
    module = mlp(WIDTHS)
    # Most of the state is not reduced, so that the groups do not compete for the cores in every step.
    ballast = {"ballast": torch.ones(options["state_mb"] << 20, dtype=torch.uint8)}
    manager.state.register_tensors("ballast", lambda: ballast, advanced_by_optimizer=True)
    model, optimizer = prepare(manager, module, torch.optim.AdamW(module.parameters()))
    for mode in options["modes"]:
        steps_s, began_s = [], time.monotonic()
        if mode != "none":
            manager.save_checkpoint(options["folder"], keep=2, background=mode == "background")
        for _ in range(options["window"]):
            optimizer.zero_grad()
            time.sleep(options["step_s"])
            model(torch.ones(WIDTHS[0])).sum().backward()
            optimizer.step()
            steps_s.append(time.monotonic() - began_s)
            began_s += steps_s[-1]
        if mode == "none":
            disk.delay_s = options["save_steps"] * median(steps_s)
        writes_s, disk.writes_s = disk.writes_s, []
        channel.send(mode=mode, steps_s=steps_s, writes_s=writes_s)
    manager.shutdown()


if __name__ == "__main__":
    main()
