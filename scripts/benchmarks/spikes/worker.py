"""One group of ``bench spikes``."""

from __future__ import annotations

import random
import time
from collections.abc import Callable
from typing import Any

import torch
from torch import nn

from benchmarks.harness.channel import Channel
from torchft_plus import Manager, ProcessGroupGloo, prepare


def _trainer(setup: dict[str, Any], mode: str) -> Callable[[], float]:
    """Return a function that takes a step in a job of its own, and returns its CPU time in seconds."""
    torch.manual_seed(0)
    width = setup["width"]
    inner = nn.Sequential(
        *(nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(setup["layers"]))
    )
    place = {"lighthouse_addr": setup["lighthouse"], "replica_id": setup["replica_id"], "job_id": mode}
    manager, rows = Manager(ProcessGroupGloo(), on_spike=mode, **place), torch.randn(setup["rows"], width)
    model, optimizer = prepare(manager, inner, torch.optim.AdamW(inner.parameters()))

    def step() -> float:
        began_s = time.process_time()
        optimizer.zero_grad()
        (model(rows) - rows).square().mean().backward()
        optimizer.step()
        return time.process_time() - began_s

    return step


def main() -> None:
    """Take one step with each setting, in an order that all groups share, until it is killed."""
    channel, order = Channel(), random.Random(0)
    setup = channel.receive()
    steps = {mode: _trainer(setup, mode) for mode in setup["modes"]}
    while True:
        channel.send(**{mode: steps[mode]() for mode in order.sample(list(steps), len(steps))})


if __name__ == "__main__":
    main()
