"""One rank of ``bench traffic``."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from benchmarks.compression.worker import bytes_received
from benchmarks.harness.channel import Channel
from torchft_plus import Manager, ProcessGroupGloo, prepare


def run(setup: dict[str, Any]) -> dict[str, int]:
    """Train for some steps, and count the bytes from other groups in all but the first."""
    torch.manual_seed(0)
    module = nn.Sequential(*(nn.Linear(512, 512) for _ in range(8)))
    torch.manual_seed(setup["group"] * setup["ranks"] + setup["rank"])
    manager = Manager(
        ProcessGroupGloo(),
        lighthouse_addr=setup["lighthouse"],
        job_id=setup["layout"],
        replica_id=f"{setup['layout']}_{setup['group']}",
        rank=setup["rank"],
        world_size=setup["ranks"],
        store_addr="127.0.0.1",
        store_port=setup["port"],
    )
    rank_local = [] if setup["layout"] == "declared" else None
    model, optimizer = prepare(manager, module, torch.optim.SGD(module.parameters()), rank_local=rank_local)
    counts: list[int] = []
    for _ in range(setup["steps"] + 1):
        optimizer.zero_grad()
        model(torch.randn(4, 512)).square().mean().backward()
        optimizer.step()
        counts.append(bytes_received(manager._loop._communicators.current()))
    optimizer.zero_grad()  # One more step, so that no rank closes its connections before all have counted.
    model(torch.randn(4, 512)).square().mean().backward()
    optimizer.step()
    manager.shutdown()
    gradient_bytes = sum(one.nbytes for one in module.parameters())
    return {"received_bytes": counts[-1] - counts[0], "gradient_bytes": gradient_bytes}


def main() -> None:
    """Answer commands in order."""
    channel = Channel()
    torch.set_num_threads(1)
    for setup in channel:
        channel.send(**run(setup))


if __name__ == "__main__":
    main()
