"""One group of ``bench hang``."""

from __future__ import annotations

import copy
import ctypes
import time

import torch

from benchmarks.harness.channel import Channel
from torchft_plus import ConstantBatch, Manager, ProcessGroupGloo


def _load(microbatch: int, position: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(1_000 * position + microbatch)
    return torch.randn(8, 16, generator=generator, dtype=torch.float64)


def main() -> None:
    """Train until it is killed, beside a copy of the model that plain torch trains on the same batches."""
    channel = Channel()
    setup = channel.receive()
    torch.manual_seed(0)
    model = torch.nn.Linear(16, 16).double()
    plain = copy.deepcopy(model)
    optimizer, plain_optimizer = (torch.optim.SGD(one.parameters(), 0.01, 0.9) for one in (model, plain))
    manager = Manager(ProcessGroupGloo(), lighthouse_addr=setup["lighthouse"], replica_id=setup["replica_id"])
    manager.state.register_module("model", model)
    manager.state.register_optimizer("optimizer", optimizer)

    def backward(rows: torch.Tensor, count: float) -> torch.Tensor:
        if manager.current_step() == setup["hang_at"]:
            (ctypes.PyDLL if setup["holds_gil"] else ctypes.CDLL)(None).pause()
        time.sleep(setup["compute_s"])
        (loss := model(rows).square().mean() / count).backward()
        return loss

    batch = ConstantBatch(manager, model, setup["shards"], load=_load, count=len, backward=backward)
    began_s = time.monotonic()
    while True:
        optimizer.zero_grad()
        if not batch.run(manager.start_step()).applied:
            continue
        manager.record_or_step([optimizer], optimizer.step)
        plain_optimizer.zero_grad()
        rows = torch.cat(
            [_load(microbatch, manager.current_step() - 1) for microbatch in range(setup["shards"])]
        )
        plain(rows).square().mean().backward()
        plain_optimizer.step()
        difference = (model.weight - plain.weight).abs().max().item()
        channel.send(seconds=time.monotonic() - began_s, difference=difference)
        began_s = time.monotonic()


if __name__ == "__main__":
    main()
