"""One rank of ``bench titan``: TorchTitan's own training loop, which pauses between blocks of steps.

The first command has the command line. Each later one runs a block, and is answered with its wall and CPU time per step.
"""

from __future__ import annotations

import importlib
import os
import sys
import time
from collections.abc import Iterator
from typing import Any

from benchmarks.harness.channel import Channel
from torchft_plus.titan import versions
from torchft_plus.titan.__main__ import main as train
from torchft_plus.titan.adapters import load_adapter


def blocks(channel: Channel) -> Iterator[None]:
    """Yield before each step. The first step of a block is not counted, because the other job ran before it."""
    channel.send(ready=True)
    for command in channel:
        yield
        wall, cpu, steps = time.perf_counter(), time.process_time(), command["steps"]
        for _ in range(steps):
            yield
        wall, cpu = time.perf_counter() - wall, time.process_time() - cpu
        channel.send(wall_ms=1000 * wall / steps, cpu_ms=1000 * cpu / steps)
    os._exit(0)  # The peer may be gone already.


def main() -> int:
    """Train until the channel closes."""
    channel = Channel()
    arguments = channel.receive()["arguments"]
    version = versions.check_installed()
    load_adapter(version)
    trainer = importlib.import_module(
        "torchtitan.train" if version < (0, 3) else "torchtitan.trainer"
    ).Trainer
    stock, turns = trainer.should_continue_training, blocks(channel)

    def should_continue_training(self: Any) -> bool:
        next(turns)
        return stock(self)

    trainer.should_continue_training = should_continue_training
    return train(arguments)


if __name__ == "__main__":
    sys.exit(main())
