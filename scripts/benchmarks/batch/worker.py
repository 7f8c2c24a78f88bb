"""One group of ``bench batch``."""

from __future__ import annotations

import time

import torch
from torch.utils.data import DataLoader, TensorDataset

from benchmarks.harness.channel import Channel
from torchft_plus import ConstantBatch, Manager, ProcessGroupGloo, prepare


def main() -> None:
    """Train until it is killed."""
    channel = Channel()
    setup = channel.receive()
    torch.manual_seed(0)
    model, rows = torch.nn.Linear(256, 256), torch.randn(8, 256)
    optimizer = torch.optim.AdamW(model.parameters())
    manager = Manager(ProcessGroupGloo(), lighthouse_addr=setup["lighthouse"], replica_id=setup["replica_id"])

    def backward(rows: torch.Tensor, count: float) -> torch.Tensor:
        time.sleep(setup["compute_s"])
        (loss := model(rows).square().mean() / count).backward()
        return loss

    if "accumulate" in setup["batch"]:
        data = DataLoader(TensorDataset(rows[:1].expand(96_000, -1)), len(rows))
        model, optimizer, loader = prepare(
            manager, model, optimizer, data, split_turns=True, **setup["batch"]
        )
        began_s = time.monotonic()
        for step in loader.steps():
            for (some,) in step:
                backward(some, loader.accumulate)
            optimizer.step()
            channel.send(seconds=time.monotonic() - began_s, micro_batches=step.outcome.micro_batches)
            began_s = time.monotonic()
        return
    manager.state.register_module("model", model)
    manager.state.register_optimizer("optimizer", optimizer)
    batch = ConstantBatch(
        manager, model, load=lambda *_: rows, count=len, backward=backward, **setup["batch"]
    )
    while True:
        began_s = time.monotonic()
        optimizer.zero_grad()
        if (outcome := batch.run(manager.start_step())).applied:
            manager.record_or_step([optimizer], optimizer.step)
        channel.send(seconds=time.monotonic() - began_s, micro_batches=outcome.micro_batches)


if __name__ == "__main__":
    main()
