"""One group of ``bench exact``."""

from __future__ import annotations

import time

import torch
from torch import nn

from benchmarks.harness.channel import Channel
from torchft_plus import ConstantBatch, Manager, ProcessGroupGloo


def main() -> None:
    """Take a step for each of the given sizes of a micro-batch, and start over until it is killed."""
    channel = Channel()
    setup = channel.receive()
    torch.manual_seed(0)
    width, sizes = setup["width"], setup["sizes"]
    model = nn.Sequential(
        *(nn.Sequential(nn.Linear(width, width), nn.Tanh()) for _ in range(setup["layers"]))
    )
    optimizer, samples = torch.optim.AdamW(model.parameters()), torch.randn(max(sizes), width)
    place = {"lighthouse_addr": setup["lighthouse"], "replica_id": setup["replica_id"]}
    manager = Manager(ProcessGroupGloo(), exact_sums=setup["exact_sums"], **place)
    manager.state.register_module("model", model)
    manager.state.register_optimizer("optimizer", optimizer)

    def load(microbatch: int, position: int) -> torch.Tensor:
        return samples[: sizes[position % len(sizes)]]

    def backward(rows: torch.Tensor, count: float) -> torch.Tensor:
        (loss := (model(rows) - rows).square().mean() / count).backward()
        return loss

    batch = ConstantBatch(
        manager, model, setup["shards"], load=load, count=len, backward=backward, balance=False
    )
    while True:
        began_s = time.process_time()
        optimizer.zero_grad()
        if batch.run(manager.start_step()).applied:
            manager.record_or_step([optimizer], optimizer.step)
        channel.send(cpu_s=time.process_time() - began_s)


if __name__ == "__main__":
    main()
