"""A plain PyTorch script with an EMA, checkpoints and a log. Its arguments name the flaws that it has."""

import json
import os
import sys
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import torchft_plus as ft

flaws, folder = set(sys.argv[1:]), Path(os.environ.get("OUTPUT", "out"))
folder.mkdir(parents=True, exist_ok=True)
manager = ft.Manager()
torch.manual_seed(0)
points = torch.randn(160 * manager.data_world_size(), 4)
loader = DataLoader(TensorDataset(points, points.sum(1, keepdim=True).sin()), batch_size=4, shuffle=True)
if "unseeded" in flaws:
    torch.seed()
model = nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 1))
ema = nn.Sequential(nn.Linear(4, 16), nn.ReLU(), nn.Linear(16, 1)).requires_grad_(False)
ema.load_state_dict(model.state_dict())
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01)
model, optimizer, loader = ft.prepare(manager, model, optimizer, loader)
if "ema" not in flaws:
    manager.state.register_module("ema", ema)
if "forgetful" not in flaws:
    manager.load_checkpoint(folder / "checkpoints")
if "crash" in flaws and (folder / "log.jsonl").exists():
    raise RuntimeError("the output folder is not empty")

for _ in loader.epochs(int(os.environ.get("EPOCHS", "2"))):
    for step in loader.steps():
        number = manager.current_step() + 1
        optimizer.param_groups[0]["lr"] = 0.01 / (1 + number / 20)
        for inputs, targets in step:
            loss = nn.functional.mse_loss(model(inputs), targets)
            loss.backward()
            step.add(loss=loss, batches=1)
        optimizer.step()
        for slow, fast in zip(ema.parameters(), model.parameters(), strict=True):
            slow.lerp_(fast.detach(), 0.05)
        if number % 10 == 0:
            manager.save_checkpoint(folder / "checkpoints", keep=2)
        if manager.is_writer():
            with (folder / "log.jsonl").open("a") as log:
                print(
                    json.dumps({"step": number, "loss": step.sums["loss"] / step.sums["batches"]}), file=log
                )
            if number % 35 == 0:
                torch.save(model.state_dict(), folder / f"step-{number}.pt")
if manager.is_writer():
    torch.save(ema.state_dict(), folder / "ema.pt")
manager.shutdown()
