"""One rank of ``bench titan``: TorchTitan's own training loop, which pauses between blocks of steps.

The first command has the command line. Each later one runs a block. The answer has the wall time, CPU time and
tokens per step, and the distance of the weights from their initial values.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from typing import Any

import torch

from benchmarks.harness.channel import Channel
from torchft_plus.titan import versions
from torchft_plus.titan.__main__ import main as train
from torchft_plus.titan.adapters import load_adapter


def blocks(channel: Channel, model: torch.nn.Module) -> Iterator[None]:
    """Yield before each step. The first step of a block is not counted, because another job ran before it."""
    initial = _weights(model)
    tokens: list[int] = []
    embedding = model.get_submodule("tok_embeddings")
    embedding.register_forward_pre_hook(lambda _, inputs: tokens.append(inputs[0].numel()))
    channel.send(ready=True)
    for command in channel:
        yield
        tokens.clear()
        wall, cpu, steps = time.perf_counter(), time.process_time(), command["steps"]
        for _ in range(steps):
            yield
        wall, cpu = time.perf_counter() - wall, time.process_time() - cpu
        channel.send(
            wall_ms=1000 * wall / steps,
            cpu_ms=1000 * cpu / steps,
            tokens=sum(tokens) / steps,
            distance=float(torch.dist(_weights(model), initial)),
        )
    os._exit(0)  # The peer may be gone already.


def _weights(model: torch.nn.Module) -> torch.Tensor:
    """Return a copy of the output layer's weights, which are replicated on both ranks."""
    weight: Any = model.get_parameter("lm_head.weight").detach()
    return weight.to_local().double()


def main() -> int:
    """Train until the channel closes."""
    channel = Channel()
    arguments = channel.receive()["arguments"]
    load_adapter(versions.check_installed())
    from torchtitan.trainer import Trainer  # After the adapter, which lets torchtitan run without a GPU.

    stock = Trainer.should_continue_training
    turns: Iterator[None] | None = None

    def should_continue_training(self: Any) -> bool:
        nonlocal turns
        if turns is None:
            turns = blocks(channel, self.engine.model_parts[0])
        next(turns)
        return stock(self)

    Trainer.should_continue_training = should_continue_training
    return train(arguments)


if __name__ == "__main__":
    sys.exit(main())
