"""One replica group of either system: an ordinary training loop that reports each step attempt.

The first line has ``ready``, the time just before its quorum request. Each attempt then emits ``time`` (monotonic
seconds, shared by all processes), ``step``, ``committed``, ``participants``, and the parameters' ``crc`` after a commit
(null until they are in sync, and when none is due).
"""

from __future__ import annotations

import os
import time
import zlib

import torch
from torch import nn

from benchmarks.harness.channel import Channel
from benchmarks.systems.managers import (
    LEARNING_RATE,
    Membership,
    System,
    TorchftTuning,
    import_system,
    mlp,
    sgd,
    torchft_plus_system,
    torchft_system,
)
from benchmarks.systems.workload import Workload


def main() -> None:
    """Train until the channel closes, then exit at once: shutdown is not measured."""
    channel = Channel()
    options = channel.receive()
    channel.end_with_bench()
    torch.set_num_threads(1)
    workload = Workload(**options["workload"])
    module, optimizer = model_of(workload)
    import_system(options["system"])
    channel.send(ready=time.monotonic())
    member = Membership(options["replica_id"], options["lighthouse"], options["min_replicas"])
    if options["system"] == "torchft_plus":
        system = torchft_plus_system(member, module)
    else:
        system = torchft_system(member, TorchftTuning(**options["tuning"]), model=module, optimizer=optimizer)
    train(channel, system, module, optimizer, options["gradients"], workload)


def model_of(workload: Workload) -> tuple[nn.Sequential, torch.optim.Optimizer]:
    """Module and optimizer, the same in every process."""
    # After 600 steps the moments of dead units are denormal, which triples a step on Intel and would be blamed on the kills.
    torch.set_flush_denormal(True)
    module = mlp(list(workload.widths))
    return module, torch.optim.AdamW(module.parameters(), lr=LEARNING_RATE) if workload.adam else sgd(module)


def train(
    channel: Channel,
    system: System,
    module: nn.Module,
    optimizer: torch.optim.Optimizer,
    gradients: str,
    workload: Workload,
) -> None:
    """The loop. ``gradients``: "ddp" as documented, or "allreduce": one call for all of them after the backward."""
    manager = system.manager
    model, wrapped = system.wrap(module, optimizer)
    if gradients == "allreduce":
        model = module
    torch.manual_seed(os.getpid())
    while True:
        inputs, targets = made_up(workload)
        wrapped.zero_grad()
        before = manager.current_step()  # either call below may commit
        loss = nn.functional.mse_loss(model(inputs), targets)
        time.sleep(workload.device_time_s)
        loss.backward()
        if gradients == "allreduce":
            allreduce_gradients(system, module)
        wrapped.step()
        now, step = time.monotonic(), manager.current_step()
        in_sync = manager.is_participating()
        channel.send(
            time=now,
            step=step,
            committed=step > before,
            participants=manager.num_participants() if in_sync else 0,
            crc=checksum(module) if in_sync and step % workload.digest_every == 0 else None,
        )


def made_up(workload: Workload) -> tuple[torch.Tensor, torch.Tensor]:
    """A batch: inputs and targets."""
    return torch.randn(workload.batch, workload.widths[0]), torch.randn(workload.batch, workload.widths[-1])


def allreduce_gradients(system: System, module: nn.Module) -> None:
    """Average all gradients as one flat tensor."""
    grads = [parameter.grad for parameter in module.parameters() if parameter.grad is not None]
    flat = torch.cat([grad.reshape(-1) for grad in grads])
    system.manager.allreduce(flat).wait()
    for grad, part in zip(grads, flat.split([grad.numel() for grad in grads]), strict=True):
        grad.copy_(part.view_as(grad))


def checksum(module: nn.Module) -> int:
    """CRC-32 over all parameters."""
    crc = 0
    for parameter in module.parameters():
        crc = zlib.crc32(parameter.detach().numpy().data, crc)
    return crc


if __name__ == "__main__":
    main()
