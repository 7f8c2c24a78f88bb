"""A script with a constant batch, and the same training in plain torch. Micro-batches have unequal sizes, some none."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

import torchft_plus as ft


def setting(name: str, default: object = 0):
    return json.loads(os.environ.get(f"TRAINER_{name.upper()}", json.dumps(default)))


def build(noisy: bool = False) -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(5, 16), nn.Tanh(), nn.Dropout(0.2 * noisy), nn.Linear(16, 1)).double()
    return model, torch.optim.AdamW(model.parameters(), lr=1e-3)


def load(microbatch: int, position: int) -> torch.Tensor:
    generator = torch.Generator().manual_seed(1_000_003 * microbatch + position)
    return torch.randn((5 + 3 * microbatch + position) % 7, 6, generator=generator, dtype=torch.float64)


def summed_loss(model: nn.Module, rows: torch.Tensor) -> torch.Tensor:
    return (model(rows[:, :5]) - rows[:, 5:]).square().sum()


def by_torch_alone(microbatches: int, steps: int) -> torch.Tensor:
    model, optimizer = build()
    for step in range(steps):
        rows = torch.cat([load(microbatch, step) for microbatch in range(microbatches)])
        optimizer.zero_grad()
        (summed_loss(model, rows) / len(rows)).backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
    return nn.utils.parameters_to_vector(model.parameters()).detach()


def spoil(gradient: torch.Tensor, how: str) -> torch.Tensor:
    gradient = gradient.clone()
    gradient[3] += 0.05 * (how == "element")
    gradient.view(torch.int64)[3] ^= int(how == "bit")
    return gradient


def main() -> None:
    if os.environ["WORLD_SIZE"] != "1":
        dist.init_process_group("gloo")
    model, optimizer = build(noisy=setting("noisy"))
    manager = ft.Manager(
        ft.ProcessGroupGloo(),
        digest_every=1,
        exact_sums=bool(setting("exact")),
        accept_differences=["steps_skipped"] if setting("nan_every") else [],
    )
    manager.state.register_module("model", model)
    manager.state.register_optimizer("optimizer", optimizer)
    if how := os.environ.get("TRAINER_WRONG"):
        model[0].bias.register_hook(lambda gradient: spoil(gradient, how))
    read: list[tuple[int, int]] = []
    results = Path(os.environ["TORCHFT_PLUS_EVENTS"]).parent
    # The speeds come from this clock, so the machine's load moves no micro-batch. A file makes a group slow.
    now_s = [0.0]
    manager._loop.meter.now_s = lambda: now_s[0]

    def noting_load(microbatch: int, position: int) -> torch.Tensor:
        read.append((microbatch, position))
        is_spoiled = microbatch == 2 and (every := setting("nan_every")) and position % every == every - 1
        return (
            torch.full((1, 6), torch.nan, dtype=torch.float64) if is_spoiled else load(microbatch, position)
        )

    def backward(rows: torch.Tensor, tokens: float) -> torch.Tensor:
        time.sleep(setting("micro_batch_ms", 3) / 1000)
        now_s[0] += 0.3 if (results / f"slow-{manager.replica_id()}").exists() else 0.1
        loss = summed_loss(model, rows) / tokens
        loss.backward()
        if setting("die_in_top_up") and len(read) > len(plan.shards) > 0:
            os.kill(os.getpid(), signal.SIGKILL)
        return loss

    batch = ft.ConstantBatch(
        manager,
        model,
        setting("shards"),
        load=noting_load,
        count=lambda all_: sum(map(len, all_)),
        backward=backward,
        open_shard=load,
        per_rank=True,
        **setting("options", {}),
    )
    try:
        while manager.current_step() < (setting("steps") or 2**62):
            plan = manager.start_step()
            optimizer.zero_grad()
            read.clear()
            outcome = batch.run(
                plan, lambda _: {f"read {microbatch} {position}": 1 for microbatch, position in read}
            )
            if outcome.applied:
                nn.utils.clip_grad_norm_(model.parameters(), 1.0)
                manager.record_or_step([optimizer], optimizer.step)
    finally:
        result = manager.current_step(), nn.utils.parameters_to_vector(model.parameters()).detach()
        torch.save(result, results / f"{manager.replica_id()}.{os.environ['RANK']}.pt")
        manager.shutdown()


if __name__ == "__main__":
    main()
